// The conversion of arguments, results and errors. It uses only Python's stable ABI, so that one
// wheel serves all versions of Python.
// clang-format off
#include <Python.h>  // Python requires that this comes first.
#include "core/binding.h"
// clang-format on

#include <algorithm>
#include <exception>
#include <memory>
#include <stdexcept>
#include <string_view>

#include "core/checks.h"

namespace dml {
namespace {

// Thrown when Python's error indicator is set.
struct PythonError {};

// Thrown when arguments do not fit a kernel.
struct TypeError : std::runtime_error {
    using std::runtime_error::runtime_error;
};

template <class T>
T* or_throw(T* result) {
    if (!result) {
        throw PythonError();
    }
    return result;
}

// Set Python's error indicator to the exception that is being handled.
void raise_in_python(const char* where) noexcept {
    try {
        throw;
    } catch (const PythonError&) {
        return;
    } catch (const std::bad_alloc&) {
        PyErr_Format(PyExc_MemoryError, "%s: there is not enough memory", where);
    } catch (const TypeError& error) {
        PyErr_Format(PyExc_TypeError, "%s: %s", where, error.what());
    } catch (const std::exception& error) {
        PyErr_Format(PyExc_ValueError, "%s: %s", where, error.what());
    }
}

// Clear the error of a conversion that has failed, unless it is not the object's fault.
void dismiss_error() {
    if (PyErr_ExceptionMatches(PyExc_MemoryError) || !PyErr_ExceptionMatches(PyExc_Exception)) {
        throw PythonError();
    }
    PyErr_Clear();
}

// Names a dtype that is given in the syntax of Python's `struct` module, as extended by PEP 3118.
class FormatParser {
  public:
    explicit FormatParser(std::string_view format) : format_(format), rest_(format) {}

    std::string name_dtype() {
        std::string dtype = skip("T{") ? read_record() : read_scalar();
        const bool is_understood = is_supported_ && rest_.empty();
        return is_understood ? dtype : "'" + std::string(format_) + "'";
    }

  private:
    bool skip(std::string_view prefix) {
        const bool is_next = rest_.substr(0, prefix.size()) == prefix;
        rest_.remove_prefix(is_next ? prefix.size() : 0);
        return is_next;
    }

    std::string read_record() {
        std::string record;
        while (is_supported_ && !skip("}")) {
            if (skip("x")) {
                n_bytes_++;  // padding
                continue;
            }
            const Index offset = n_bytes_;
            const std::string dtype = read_scalar();
            is_supported_ &= skip(":");
            const std::string name(rest_.substr(0, rest_.find(':')));
            is_supported_ &= skip(name + ":");
            add_field(record, name, dtype, offset);
        }
        return record;
    }

    std::string read_scalar() {
        struct Code {
            char letter;
            const char* kind;
            Index n_bytes;
        };
        // NumPy marks unaligned items with "=", and Zarr's with "<". A long then has four bytes.
        constexpr bool is_little_endian = __BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__;
        if (skip("=") || skip(is_little_endian ? "<" : ">")) {
            long_bytes_ = 4;
        } else if (skip("@")) {
            long_bytes_ = sizeof(long);
        }
        const Code codes[] = {
            {'d', "float", 8},
            {'f', "float", 4},
            {'l', "int", long_bytes_},
            {'L', "uint", long_bytes_},
            {'q', "int", 8},
            {'Q', "uint", 8},
            {'i', "int", 4},
            {'I', "uint", 4},
            {'h', "int", 2},
            {'H', "uint", 2},
            {'b', "int", 1},
            {'B', "uint", 1},
            {'?', "bool", 1},
        };
        for (const Code& code : codes) {
            if (skip({&code.letter, 1})) {
                n_bytes_ += code.n_bytes;
                return name_scalar_dtype(code.kind, code.n_bytes);
            }
        }
        is_supported_ = false;
        return "";
    }

    std::string_view format_;
    std::string_view rest_;
    Index n_bytes_ = 0;
    Index long_bytes_ = sizeof(long);
    bool is_supported_ = true;
};

struct Kernel {
    Names parameters;
    std::vector<Variant> variants;
    PyMethodDef definition;
};

// A call from Python, with the outcome of its kernel.
struct Invocation {
    std::unique_ptr<Call> call;
    Result result;
    std::exception_ptr error;
};

// Return the object for each parameter. The values of the `keywords` follow the positional ones.
std::vector<Object*> match_arguments(
    const Names& parameters, Object* const* given, size_t n_positional, Object* keywords
) {
    const size_t n_parameters = parameters.objects.size();
    const size_t n_keywords = keywords ? PyTuple_Size(keywords) : 0;
    if (n_positional + n_keywords != n_parameters) {
        throw TypeError(
            "got " + std::to_string(n_positional + n_keywords) + " arguments, but needs " +
            std::to_string(n_parameters)
        );
    }
    std::vector<Object*> objects(given, given + n_positional);
    for (size_t i = n_positional; i < n_parameters; i++) {
        const Py_ssize_t at = PySequence_Index(keywords, parameters.objects[i]);
        if (at < 0) {
            dismiss_error();
            throw TypeError("the argument " + parameters.texts[i] + " is missing");
        }
        objects.push_back(given[n_positional + at]);
    }
    return objects;
}

// Return the call of the first variant that fits. If none does, describe the closest one.
std::unique_ptr<Call> choose_variant(const Kernel& kernel, const std::vector<Object*>& objects) {
    std::string problem;
    Index most_arrays_read = -1;
    for (const Variant& variant : kernel.variants) {
        std::unique_ptr<Call> call(variant.create_call());
        if (call->read_arguments(objects.data(), kernel.parameters)) {
            return call;
        }
        if (call->reader.n_arrays_read > most_arrays_read) {
            most_arrays_read = call->reader.n_arrays_read;
            problem = std::move(call->reader.problem);
        }
    }
    throw TypeError(problem);
}

Object* to_python(const Result& result) {
    if (const Index* integer = std::get_if<Index>(&result)) {
        return PyLong_FromLongLong(*integer);
    }
    if (const double* number = std::get_if<double>(&result)) {
        return PyFloat_FromDouble(*number);
    }
    if (const bool* flag = std::get_if<bool>(&result)) {
        return PyBool_FromLong(*flag);
    }
    return Py_BuildValue("");  // None
}

[[gnu::noinline]] Invocation* prepare(
    const Kernel& kernel, Object* const* given, size_t n_positional, Object* keywords
) noexcept {
    try {
        const auto objects = match_arguments(kernel.parameters, given, n_positional, keywords);
        return new Invocation{choose_variant(kernel, objects), {}, {}};
    } catch (...) {
        raise_in_python(kernel.definition.ml_name);
        return nullptr;
    }
}

[[gnu::noinline]] void run(Invocation& invocation) noexcept {
    try {
        invocation.result = invocation.call->run();
    } catch (...) {
        invocation.error = std::current_exception();
    }
}

[[gnu::noinline]] Object* finish(const Kernel& kernel, Invocation* invocation) noexcept {
    const Result result = invocation->result;
    const std::exception_ptr error = invocation->error;
    delete invocation;
    try {
        if (error) {
            std::rethrow_exception(error);
        }
        return to_python(result);
    } catch (...) {
        raise_in_python(kernel.definition.ml_name);
        return nullptr;
    }
}

// While Python shuts down, it ends a daemon thread that asks for the GIL by unwinding its stack.
// A destructor or a handler in this frame would then crash the process, so they are in the three
// functions above.
Object* invoke(Object* capsule, Object* const* given, Py_ssize_t n_positional, Object* keywords) {
    if (!prepare_to_throw()) {
        return PyErr_NoMemory();
    }
    const auto& kernel = *static_cast<const Kernel*>(PyCapsule_GetPointer(capsule, nullptr));
    Invocation* invocation = prepare(kernel, given, n_positional, keywords);
    if (!invocation) {
        return nullptr;
    }
    PyThreadState* thread = PyEval_SaveThread();
    run(*invocation);
    PyEval_RestoreThread(thread);
    return finish(kernel, invocation);
}

void delete_kernel(Object* capsule) {
    delete static_cast<Kernel*>(PyCapsule_GetPointer(capsule, nullptr));
}

int execute_module(Object* object) {
    try {
        Module module(object);
        fill_module(module);
        return 0;
    } catch (...) {
        raise_in_python("the kernels cannot be loaded");
        return -1;
    }
}

PyModuleDef_Slot module_slots[] = {
    {Py_mod_exec, reinterpret_cast<void*>(execute_module)},
    {0, nullptr},
};

PyModuleDef module_definition = {
    PyModuleDef_HEAD_INIT,
    "kernels",
    nullptr,
    0,
    nullptr,
    module_slots,
    nullptr,
    nullptr,
    nullptr,
};

}  // namespace

Names::Names(const char* separated_by_commas) {
    constexpr std::string_view separator = ", ";
    std::string_view rest = separated_by_commas;
    while (!rest.empty()) {
        const std::string name(rest.substr(0, rest.find(separator)));
        rest.remove_prefix(std::min(name.size() + separator.size(), rest.size()));
        texts.push_back(name);
        objects.push_back(or_throw(PyUnicode_InternFromString(name.c_str())));
    }
}

std::string name_scalar_dtype(const std::string& kind, Index n_bytes) {
    return kind == "bool" ? kind : kind + std::to_string(8 * n_bytes);
}

void add_field(
    std::string& record, const std::string& name, const std::string& dtype, Index offset
) {
    record.append(record.empty() ? "" : ", ").append(name).append(": ").append(dtype);
    record.append(" at ").append(std::to_string(offset));
}

struct ArgumentReader::HeldBuffer {
    Py_buffer buffer;
    HeldBuffer* previous;
};

ArgumentReader::~ArgumentReader() {
    while (last_buffer_) {
        const std::unique_ptr<HeldBuffer> held(last_buffer_);
        PyBuffer_Release(&held->buffer);
        last_buffer_ = held->previous;
    }
    for (Object* reference : references_) {
        Py_DecRef(reference);
    }
}

bool ArgumentReader::read(Object* object, Index& number) {
    number = PyLong_AsLongLong(object);
    return !PyErr_Occurred() || reject_type(object, "an integer that fits into int64");
}

bool ArgumentReader::read(Object* object, uint64_t& number) {
    Object* integer = hold(PyNumber_Index(object));
    number = integer ? PyLong_AsUnsignedLongLong(integer) : 0;
    return !PyErr_Occurred() || reject_type(object, "an integer that fits into uint64");
}

bool ArgumentReader::read(Object* object, double& number) {
    number = PyFloat_AsDouble(object);
    return !PyErr_Occurred() || reject_type(object, "a number");
}

bool ArgumentReader::read(Object* object, bool& flag) {
    flag = PyObject_IsTrue(object);
    return !PyErr_Occurred() || reject_type(object, "a boolean");
}

bool ArgumentReader::is_none(Object* object) {
    return object == Py_None;
}

bool ArgumentReader::read_array(Object* object, const ArrayType& type, void*& data, Index* shape) {
    last_buffer_ = new HeldBuffer{{}, last_buffer_};
    Py_buffer& buffer = last_buffer_->buffer;
    if (PyObject_GetBuffer(object, &buffer, PyBUF_RECORDS_RO) != 0) {
        return reject_type(object, "an array of numbers");
    }
    const std::string dtype = FormatParser(buffer.format).name_dtype();
    if (dtype != type.dtype) {
        return reject("has the dtype " + dtype + ", but must have " + type.dtype);
    }
    if (buffer.itemsize != type.item_bytes) {
        return reject("must have items of " + std::to_string(type.item_bytes) + " bytes");
    }
    if (buffer.ndim != type.ndim) {
        return reject(
            "has " + std::to_string(buffer.ndim) + " dimensions, but must have " +
            std::to_string(type.ndim)
        );
    }
    if (!PyBuffer_IsContiguous(&buffer, 'C')) {
        return reject("must be contiguous, in C order");
    }
    if (type.is_writable && buffer.readonly) {
        return reject("must be writable");
    }
    if (buffer.len > 0 && reinterpret_cast<uintptr_t>(buffer.buf) % type.alignment_bytes != 0) {
        return reject("must be aligned");
    }
    data = buffer.buf;
    std::copy_n(buffer.shape, type.ndim, shape);
    n_arrays_read++;
    return true;
}

bool ArgumentReader::list_items(Object* object, std::vector<Object*>& items) {
    if (!PyList_Check(object) && !PyTuple_Check(object)) {
        return reject_type(object, "a list or a tuple");
    }
    Object* tuple = or_throw(hold(PySequence_Tuple(object)));
    for (Py_ssize_t i = 0; i < PyTuple_Size(tuple); i++) {
        items.push_back(PyTuple_GetItem(tuple, i));
    }
    return true;
}

Object* ArgumentReader::get_attribute(Object* object, Object* name) {
    Object* attribute = hold(PyObject_GetAttr(object, name));
    if (!attribute) {
        dismiss_error();
        reject("is missing");
    }
    return attribute;
}

Object* ArgumentReader::hold(Object* new_reference) {
    return references_.emplace_back(new_reference);
}

bool ArgumentReader::reject(const std::string& reason) {
    problem = " " + reason;
    return false;
}

bool ArgumentReader::reject_type(Object* object, const char* expected) {
    if (PyErr_Occurred()) {
        dismiss_error();
    }
    Object* type_name = or_throw(hold(PyType_GetName(Py_TYPE(object))));
    const std::string found = or_throw(PyUnicode_AsUTF8AndSize(type_name, nullptr));
    return reject("is of the type " + found + ", but must be " + expected);
}

bool ArgumentReader::blame(const std::string& place) {
    problem.insert(0, place);
    return false;
}

void Module::add_variants(const char* name, const char* parameters, std::vector<Variant> variants) {
    // Python's type of functions has no keywords; the flags say what the real type is.
    const auto function = reinterpret_cast<PyCFunction>(reinterpret_cast<void*>(invoke));
    const PyMethodDef definition = {name, function, METH_FASTCALL | METH_KEYWORDS, parameters};
    Kernel* kernel = new Kernel{Names(parameters), std::move(variants), definition};
    const std::unique_ptr<Object, void (*)(Object*)> capsule(
        or_throw(PyCapsule_New(kernel, nullptr, delete_kernel)), Py_DecRef
    );
    for (const Variant& variant : kernel->variants) {
        if (variant.n_parameters != kernel->parameters.texts.size()) {
            throw TypeError(std::string(name) + " must have one name for each parameter");
        }
    }
    if (PyModule_AddObject(
            module_, name, PyCFunction_NewEx(&kernel->definition, capsule.get(), nullptr)
        ) != 0) {
        throw PythonError();
    }
}

void Module::add_integer(const char* name, Index value) {
    if (PyModule_AddObject(module_, name, PyLong_FromLongLong(value)) != 0) {
        throw PythonError();
    }
}

}  // namespace dml

// build_kernels.py defines this name, which differs between the modules.
PyMODINIT_FUNC MODULE_INIT() {
    return PyModuleDef_Init(&dml::module_definition);
}
