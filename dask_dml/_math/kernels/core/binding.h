// Makes kernels callable from Python. Only binding.cpp sees Python's API.
//
// The type of a kernel's parameter decides what Python may pass:
//
//   Index, uint64_t, double, bool, an enum   a number
//   View<const T, N>                         a C-ordered array of exactly this dtype
//   View<T, N>                               the same, but also writable and aligned
//   a struct with FIELDS                     an object with these attributes, such as a NamedTuple
//   std::vector<T>                           a list or tuple
//   std::optional<T>                         None, or a T
//
// Anything else raises a TypeError; no array is ever converted or copied. A kernel runs without
// the GIL, and returns nothing, an Index, a double or a bool.
#pragma once

#include <optional>
#include <string>
#include <tuple>
#include <variant>
#include <vector>

#include "core/view.h"

struct _object;

// Lists the members of a struct that Python passes, or that is the dtype of a structured array.
#define FIELDS(...)                                          \
    static constexpr const char* FIELD_NAMES = #__VA_ARGS__; \
    auto tie_fields() {                                      \
        return std::tie(__VA_ARGS__);                        \
    }

namespace dml {

using Object = _object;

// Names that Python looks up: the parameters of a kernel, or the fields of a struct.
struct Names {
    explicit Names(const char* separated_by_commas);

    std::vector<std::string> texts;
    std::vector<Object*> objects;  // These live as long as the process.
};

// Return NumPy's name for a dtype. `kind` is "bool", "int", "uint" or "float".
std::string name_scalar_dtype(const std::string& kind, Index n_bytes);
// Append a field to the name of a structured dtype.
void add_field(
    std::string& record, const std::string& name, const std::string& dtype, Index offset
);

template <class T>
std::string name_dtype() {
    if constexpr (std::is_same_v<T, bool>) {
        return name_scalar_dtype("bool", sizeof(T));
    } else if constexpr (std::is_floating_point_v<T>) {
        return name_scalar_dtype("float", sizeof(T));
    } else if constexpr (std::is_integral_v<T>) {
        return name_scalar_dtype(std::is_signed_v<T> ? "int" : "uint", sizeof(T));
    } else {
        const Names names(T::FIELD_NAMES);
        auto name = names.texts.begin();
        T record{};
        std::string dtype;
        const auto add = [&](auto& field) {
            const Index offset = reinterpret_cast<char*>(&field) - reinterpret_cast<char*>(&record);
            add_field(dtype, *name++, name_dtype<std::decay_t<decltype(field)>>(), offset);
        };
        std::apply([&](auto&... fields) { (add(fields), ...); }, record.tie_fields());
        return dtype;
    }
}

// What a kernel asks of an array.
struct ArrayType {
    std::string dtype;
    Index item_bytes;
    Index alignment_bytes;
    int ndim;
    bool is_writable;
};

// Converts Python's objects, and keeps their memory alive. `read` returns whether an object fits.
class ArgumentReader {
  public:
    ArgumentReader() = default;
    ArgumentReader(const ArgumentReader&) = delete;
    ~ArgumentReader();

    bool read(Object* object, Index& number);
    bool read(Object* object, uint64_t& number);
    bool read(Object* object, double& number);
    bool read(Object* object, bool& flag);

    template <class Enum>
    std::enable_if_t<std::is_enum_v<Enum>, bool> read(Object* object, Enum& value) {
        static_assert(std::is_same_v<std::underlying_type_t<Enum>, Index>);
        Index number = 0;
        const bool fits = read(object, number);
        value = static_cast<Enum>(number);
        return fits;
    }

    template <class T, int N>
    bool read(Object* object, View<T, N>& view) {
        constexpr bool is_writable = !std::is_const_v<T>;
        static const ArrayType type{
            name_dtype<std::remove_const_t<T>>(),
            sizeof(T),
            is_writable ? alignof(T) : 1,
            N,
            is_writable
        };
        void* data = nullptr;
        typename View<T, N>::Shape shape = {};
        const bool fits = read_array(object, type, data, shape.data());
        view = View<T, N>(data, shape);
        return fits;
    }

    template <class T>
    bool read(Object* object, std::optional<T>& value) {
        return is_none(object) || read(object, value.emplace());
    }

    template <class T>
    bool read(Object* object, std::vector<T>& values) {
        std::vector<Object*> items;
        if (!list_items(object, items)) {
            return false;
        }
        values.resize(items.size());
        for (size_t i = 0; i < items.size(); i++) {
            if (!read(items[i], values[i])) {
                return blame("[" + std::to_string(i) + "]");
            }
        }
        return true;
    }

    template <class Struct, class = decltype(Struct::FIELD_NAMES)>
    bool read(Object* object, Struct& value) {
        static const Names names(Struct::FIELD_NAMES);
        size_t i = 0;
        const auto read_next = [&](auto& field) {
            Object* attribute = get_attribute(object, names.objects[i]);
            const std::string& name = names.texts[i++];
            return (attribute && read(attribute, field)) || blame("." + name);
        };
        return std::apply(
            [&](auto&... fields) { return (read_next(fields) && ...); }, value.tie_fields()
        );
    }

    // Say in which argument, field or item the problem lies, and return false.
    bool blame(const std::string& place);

    std::string problem;
    Index n_arrays_read = 0;

  private:
    struct HeldBuffer;

    static bool is_none(Object* object);
    bool read_array(Object* object, const ArrayType& type, void*& data, Index* shape);
    bool list_items(Object* object, std::vector<Object*>& items);
    Object* get_attribute(Object* object, Object* name);
    Object* hold(Object* new_reference);
    bool reject(const std::string& reason);
    bool reject_type(Object* object, const char* expected);

    HeldBuffer* last_buffer_ = nullptr;
    std::vector<Object*> references_;
};

using Result = std::variant<std::monostate, Index, double, bool>;

// One call of one variant of a kernel.
class Call {
  public:
    virtual ~Call() = default;
    // Convert one object for each parameter, and return whether all of them fit.
    virtual bool read_arguments(Object* const* objects, const Names& parameters) = 0;
    virtual Result run() = 0;

    ArgumentReader reader;
};

template <auto kernel, class = decltype(kernel)>
class CallOf;

template <auto kernel, class Returned, class... Parameters>
class CallOf<kernel, Returned (*)(Parameters...)> final : public Call {
  public:
    static constexpr size_t N_PARAMETERS = sizeof...(Parameters);

    static Call* create() { return new CallOf(); }

    bool read_arguments(Object* const* objects, const Names& parameters) override {
        size_t i = 0;
        [[maybe_unused]] const auto read_next = [&](auto& argument) {
            const std::string& name = parameters.texts[i];
            return reader.read(objects[i++], argument) || reader.blame(name);
        };
        return std::apply([&](auto&... each) { return (read_next(each) && ...); }, arguments_);
    }

    Result run() override {
        if constexpr (std::is_void_v<Returned>) {
            std::apply(kernel, std::move(arguments_));
            return {};
        } else {
            return std::apply(kernel, std::move(arguments_));
        }
    }

  private:
    std::tuple<std::decay_t<Parameters>...> arguments_;
};

struct Variant {
    Call* (*create_call)();
    size_t n_parameters;
};

// The Python module that is being filled.
class Module {
  public:
    explicit Module(Object* module) : module_(module) {}

    // Add a function, which calls the first of the `variants` that its arguments fit.
    template <auto... variants>
    void add_kernel(const char* name, const char* parameters) {
        add_variants(
            name, parameters, {{CallOf<variants>::create, CallOf<variants>::N_PARAMETERS}...}
        );
    }

    // Add an integer, or the value of an enum.
    template <class Integer>
    void add_constant(const char* name, Integer value) {
        add_integer(name, static_cast<Index>(value));
    }

  private:
    void add_variants(const char* name, const char* parameters, std::vector<Variant> variants);
    void add_integer(const char* name, Index value);

    Object* module_;
};

// Add all kernels and constants; see module.cpp.
void fill_module(Module& module);

}  // namespace dml
