"""Compiles the C++ kernels in dask_dml/_math/kernels, for setup.py and for the Makefile.

The compiler is CXX or the system's, if that is gcc 9, clang 10 or later. Otherwise, and always for
Windows, it is the clang of the package ziglang. CXXFLAGS and LDFLAGS apply, except where they would
change results or require a certain CPU.

Objects are kept in build/kernels under a hash of their inputs, so only changes cost time. Files are
replaced in one step, which harms neither a second build nor a process that has loaded the module.
"""

from __future__ import annotations

import argparse
import hashlib
import logging
import os
import platform
import re
import runpy
import shlex
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory

logger = logging.getLogger("build_kernels")

ROOT = Path(__file__).resolve().parent
KERNELS = ROOT / "dask_dml" / "_math" / "kernels"
CACHE = ROOT / "build" / "kernels"
ZIG = "ziglang>=0.17,<0.18"
N_JOBS = min(os.cpu_count() or 1, 8)  # A container may see many cores, but have little memory.

# Importing this module would import the package, which needs the kernels.
_sources = runpy.run_path(str(KERNELS / "sources.py"))
list_sources: Callable[[], list[Path]] = _sources["list_sources"]
digest_sources: Callable[[], int] = _sources["digest_sources"]

# These follow the user's flags, and so override them.
FLAGS = [
    "-std=c++17",
    "-fPIC",
    "-fvisibility=hidden",
    "-fno-fast-math",
    "-ffp-contract=off",  # A fused multiply-add rounds only once, and not all CPUs have it.
    "-fno-trapping-math",  # This and the next let the compiler vectorize, and change no result.
    "-fno-math-errno",
    "-fno-strict-aliasing",  # Kernels view the same memory with several dtypes.
    "-DPy_LIMITED_API=0x030B0000",  # One module serves Python 3.11 and all later versions.
]
AVX2_FLAGS = ["-mavx2", "-mbmi", "-mbmi2", "-mpopcnt"]  # `supports_avx2` asks the CPU for these.
RELEASE_FLAGS = ["-O3", "-DNDEBUG"]
LINT_FLAGS = ["-fsyntax-only", "-Wall", "-Wextra", "-Wshadow", "-Werror"]
SANITIZER_FLAGS = [
    "-O1",
    "-g1",
    "-UNDEBUG",
    "-D_GLIBCXX_ASSERTIONS",
    "-fno-omit-frame-pointer",
    "-fsanitize=address,undefined,float-cast-overflow",
    "-fno-sanitize-recover=all",
]
# Later flags cannot undo all of these. Some even act at linking, and then on the whole process.
UNSAFE_FLAG = re.compile(
    r"-Ofast|-f(fast|unsafe|associative|reciprocal|finite)-math|-fno-(signed-zeros|honor-)"
    r"|-f(fp-model|approx-func|denormal-fp-math|single-precision-constant)"
    r"|-m(arch|cpu|fpmath|avx|fma|f16c|s?sse|bmi|popcnt|lzcnt|movbe|recip|daz-ftz|pc\d)"
)
INCLUDE = re.compile(r'#\s*include\s*["<](.+?)[">]')

# A compiler is usable if it can compile and link this program.
PROBE = """
#include <stdexcept>
#include <string_view>
#if defined(__INTEL_COMPILER) || defined(__NVCOMPILER)
#error "it is neither gcc nor clang"
#elif defined(__clang__) ? __clang_major__ < 10 : __GNUC__ < 9
#error "it is older than gcc 9 or clang 10"
#endif
int main(int, char** words) { throw std::runtime_error(std::string_view(words[0]).data()); }
"""


class BuildError(Exception):
    """The kernels cannot be built."""


@dataclass(frozen=True)
class Target:
    """The Python that is to load the modules."""

    platform: str = sysconfig.get_platform()  # such as linux-x86_64 or macosx-11.0-universal2
    include: Path = Path(sysconfig.get_path("include"))

    @property
    def is_windows(self) -> bool:
        return self.platform.startswith("win")

    @property
    def is_macos(self) -> bool:
        return self.platform.startswith("macosx")

    @property
    def machines(self) -> list[str]:
        machine = self.platform.rpartition("-")[2]
        return {"universal2": ["arm64", "x86_64"], "amd64": ["x86_64"]}.get(machine, [machine])

    @property
    def modules(self) -> list[str]:
        return ["_baseline", "_avx2"] if "x86_64" in self.machines else ["_baseline"]

    @property
    def suffix(self) -> str:
        return ".pyd" if self.is_windows else ".abi3.so"

    @property
    def link_flags(self) -> list[str]:
        if self.is_windows:
            return ["-shared", str(self.include.with_name("libs") / "python3.lib")]
        if self.is_macos:
            return ["-shared", "-undefined", "dynamic_lookup"]
        # With zig, a module has its own `new`, and could not catch what another library's throws.
        return ["-shared", "-pthread", "-Wl,-Bsymbolic"]

    def check(self) -> None:
        """Raise unless modules can be built for this Python."""
        if sysconfig.get_config_var("Py_GIL_DISABLED"):
            raise BuildError(
                "dask_dml needs the stable ABI, which this free-threaded Python lacks. Use the "
                "ordinary build of Python; the kernels release the GIL there."
            )
        if not (self.include / "Python.h").exists():
            python = f"python{sysconfig.get_python_version()}"
            raise BuildError(
                f"dask_dml needs Python's headers, but {self.include} has no Python.h. Install the "
                f"package {python}-dev (Debian, Ubuntu) or {python}-devel (Fedora, Red Hat), and "
                "try again."
            )


@dataclass(frozen=True)
class Compiler:
    """A command that compiles and links for a target."""

    command: list[str]
    identity: str  # the same wherever the compiler is installed
    avx2_flags: list[str]
    strip_flag: str


def find_system_compiler(target: Target) -> Compiler | None:
    """Return CXX or the system's compiler, if it is usable."""
    if target.is_windows:  # MSVC lacks vector extensions, and MinGW needs libraries of its own.
        return None
    if chosen := read_words("CXX"):
        candidates = [chosen]
    else:
        candidates = [[name] for name in ("c++", "g++", "clang++") if shutil.which(name)]
    for command in candidates:
        avx2_flags = AVX2_FLAGS
        strip_flag = "-s"
        if target.is_macos:
            oldest = os.environ.get("MACOSX_DEPLOYMENT_TARGET", "11.0")
            command += [f"-mmacosx-version-min={oldest}"]
            command += [word for machine in target.machines for word in ("-arch", machine)]
            avx2_flags = [word for flag in AVX2_FLAGS for word in ("-Xarch_x86_64", flag)]
            strip_flag = "-Wl,-x"
        try:
            with TemporaryDirectory() as folder:
                probe = Path(folder, "probe.cpp")
                probe.write_text(PROBE)
                run([*command, "-std=c++17", str(probe), "-o", str(probe.with_suffix(""))])
            identity = shlex.join(command) + run([*command, "--version"])
        except BuildError as error:
            logger.warning("Skipping %s, which cannot compile the kernels: %s", command[0], error)
        else:
            return Compiler(command, identity, avx2_flags, strip_flag)
    return None


def find_zig(target: Target) -> Compiler:
    """Return the compiler of the package ziglang, which brings its own C and C++ libraries."""
    if find_spec("ziglang") is None:
        raise BuildError(
            f"dask_dml needs a C++ compiler. Install gcc 9 or later, or run: pip install '{ZIG}'"
        )
    # zig builds for one architecture at a time, so a universal Python gets that of this machine.
    machine = target.machines[0] if len(target.machines) == 1 else platform.machine()
    if target.is_windows:
        system = "windows-gnu"
    elif target.is_macos:
        system = "macos"
    else:
        system = "linux-gnu.2.17" if platform.libc_ver()[0] == "glibc" else "linux-musl"
    zig = [sys.executable, "-m", "ziglang"]
    # Without a target, zig would use all instructions of this CPU.
    words = ["c++", "-target", f"{machine.replace('arm64', 'aarch64')}-{system}"]
    return Compiler(
        command=[*zig, *words],
        identity=shlex.join(words) + run([*zig, "version"]),
        avx2_flags=AVX2_FLAGS if machine == "x86_64" else [],
        strip_flag="-s",
    )


def list_requirements(target: Target) -> list[str]:
    """Return the packages that a build needs on this machine."""
    return [] if find_system_compiler(target) else [ZIG]


class Build:
    """Compiles the sources for one target, with the flags of one purpose."""

    def __init__(self, target: Target, flags: list[str]) -> None:
        target.check()
        self._target = target
        self._compiler = find_system_compiler(target) or find_zig(target)
        self._flags = [*read_words("CXXFLAGS"), *FLAGS, *flags]
        self._digest = digest_sources()
        self._sources = [path for path in list_sources() if path.suffix == ".cpp"]

    def write_modules(self, folder: Path) -> None:
        """Compile what has changed, and put the modules into a folder."""
        for module in self._target.modules:
            built = self._link(self._map_sources(self._compile, module))
            path = folder / (module + self._target.suffix)
            if not path.exists() or path.read_bytes() != built.read_bytes():
                with replacing(path) as draft:
                    shutil.copy(built, draft)

    def check_sources(self) -> None:
        """Run the compiler on every source, and keep nothing."""
        for module in self._target.modules:
            self._map_sources(self._check, module)

    def _map_sources(self, function: Callable[[Path, str], Path], module: str) -> list[Path]:
        with ThreadPoolExecutor(N_JOBS) as pool:
            return list(pool.map(lambda source: function(source, module), self._sources))

    def _check(self, source: Path, module: str) -> Path:
        self._run_compiler(source, self._list_flags(source, module))
        return source

    def _compile(self, source: Path, module: str) -> Path:
        flags = self._list_flags(source, module)
        path = self._locate(f"{source.stem}.o", flags, read_with_headers(source))
        if not path.exists():
            logger.info("Compiling %s for %s", source.relative_to(ROOT), module)
            with replacing(path) as draft:
                self._run_compiler(source, [*flags, "-c", "-o", str(draft)])
                if digest_sources() != self._digest:
                    raise BuildError("the sources have changed during the build; run it again")
        return path

    def _list_flags(self, source: Path, module: str) -> list[str]:
        # Only the file that uses a macro gets it, so that a new digest does not compile all again.
        macros = {"SOURCE_DIGEST": self._digest, "MODULE_INIT": f"PyInit_{module}"}
        text = source.read_text("utf-8")
        return [
            *self._flags,
            *(self._compiler.avx2_flags if module == "_avx2" else []),
            *(f"-D{name}={value}" for name, value in macros.items() if name in text),
        ]

    def _run_compiler(self, source: Path, flags: list[str]) -> None:
        # Python's folders are not part of the hash, since all its versions can share the objects.
        # Debian keeps pyconfig.h beside the folder of the other headers.
        include = self._target.include
        folders = ["-I", str(KERNELS), "-isystem", str(include), "-idirafter", str(include.parent)]
        run([*self._compiler.command, *folders, *flags, str(source)])

    def _link(self, objects: list[Path]) -> Path:
        # Without the flags for AVX2, since zig would build its C++ library once more with them.
        flags = [*self._flags, *read_words("LDFLAGS"), *self._target.link_flags]
        wants_symbols = any(flag.startswith("-g") for flag in flags)
        if not wants_symbols:
            flags.append(self._compiler.strip_flag)
        words = [*map(str, objects), *flags]
        path = self._locate(f"module{self._target.suffix}", words, [])
        if not path.exists():
            with replacing(path) as draft:
                run([*self._compiler.command, *words, "-o", str(draft)])
        return path

    def _locate(self, name: str, words: list[str], contents: list[bytes]) -> Path:
        """Return the place in the cache of the file that these inputs give."""
        inputs = repr([self._compiler.identity, words, *contents])
        return CACHE / f"{hashlib.sha256(inputs.encode()).hexdigest()[:16]}-{name}"


def read_with_headers(source: Path) -> list[bytes]:
    """Return the contents of a source, and of our headers that it includes, even indirectly."""
    paths = [source]
    for path in paths:  # This list grows.
        for name in INCLUDE.findall(path.read_text("utf-8")):
            headers = {(folder / name).resolve() for folder in (path.parent, KERNELS)}
            paths += sorted(each for each in headers if each.exists() and each not in paths)
    return [path.read_bytes() for path in paths]


def read_words(variable: str) -> list[str]:
    """Return the words of an environment variable, without unsafe flags."""
    words = shlex.split(os.environ.get(variable, ""), posix=os.name == "posix")
    if unsafe := shlex.join(filter(UNSAFE_FLAG.match, words)):
        logger.warning(
            "Ignoring %s in %s: the kernels must give the same bits on all CPUs", unsafe, variable
        )
    return [word for word in words if not UNSAFE_FLAG.match(word)]


def run(command: list[str]) -> str:
    """Return the output of a command, or raise it if the command fails."""
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, errors="replace", check=False
        )
    except OSError as error:
        raise BuildError(str(error)) from error
    if done.returncode != 0:
        raise BuildError(f"this command failed: {shlex.join(command)}\n{done.stdout}{done.stderr}")
    return done.stdout


@contextmanager
def replacing(path: Path) -> Iterator[Path]:
    """Yield the path of a draft, which replaces the file unless an error is raised."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=path.parent, prefix=".draft-") as folder:
        draft = Path(folder, path.name)
        yield draft
        draft.replace(path)


def main() -> None:
    """Do what the command line asks for."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("action", choices=["build", "sanitize", "lint", "requirements"])
    parser.add_argument("--output", type=Path, default=KERNELS, help="the folder for the modules")
    parser.add_argument("--platform", default=Target.platform, help="such as win-amd64")
    parser.add_argument("--include", type=Path, default=Target.include, help="has its Python.h")
    given = parser.parse_args()
    target = Target(given.platform, given.include)
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    try:
        match given.action:
            case "build":
                Build(target, RELEASE_FLAGS).write_modules(given.output)
            case "sanitize":
                Build(target, SANITIZER_FLAGS).write_modules(given.output)
            case "lint":
                Build(target, LINT_FLAGS).check_sources()
            case "requirements":
                target.check()
                sys.stdout.write(" ".join(list_requirements(target)))
    except BuildError as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main()
