"""Builds the kernels in dask_dml/_kernels; pyproject.toml has everything else."""

import os
import runpy
import shlex
import shutil
import sys
import sysconfig
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext

FOLDER = Path("dask_dml", "_kernels")
FLAGS = [
    "-std=c++17",
    "-O3",
    "-DNDEBUG",
    "-fPIC",
    "-fvisibility=hidden",
    "-fno-trapping-math",  # This and the next let the compiler vectorize, and change no result.
    "-fno-math-errno",
    "-fno-strict-aliasing",  # Kernels view the same memory with several dtypes.
    "-DPy_LIMITED_API=0x030B0000",
]
# A fused multiply-add rounds once instead of twice, and only some CPUs have it.
EXACT_FLAGS = ["-ffp-contract=off"]
MODULE_FLAGS = {"_baseline": [], "_avx2": ["-mavx2", "-mbmi", "-mbmi2", "-mpopcnt"]}


class BuildKernels(build_ext):
    def build_extension(self, extension: Extension) -> None:
        name = extension.name.rpartition(".")[2]
        compiler = shlex.split(os.environ.get("CXX") or shutil.which("c++"))
        digest = runpy.run_path(str(FOLDER / "sources.py"))["digest_sources"]()
        flags = [
            *FLAGS,
            *MODULE_FLAGS[name],
            *shlex.split(os.environ.get("CXXFLAGS", "")),
            *EXACT_FLAGS,
        ]
        flags += [
            f"-I{FOLDER}",
            f"-I{sysconfig.get_path('include')}",
            f"-DMODULE_INIT=PyInit_{name}",
        ]

        def compile_source(source: str) -> str:
            target = Path(self.build_temp, name, source).with_suffix(".o")
            target.parent.mkdir(parents=True, exist_ok=True)
            extra = [f"-DSOURCE_DIGEST={digest}"] if source.endswith("module.cpp") else []
            self.spawn([*compiler, *flags, *extra, "-c", source, "-o", str(target)])
            return str(target)

        with ThreadPoolExecutor(os.cpu_count()) as pool:
            objects = list(pool.map(compile_source, extension.sources))
        target = Path(self.get_ext_fullpath(extension.name))
        target.parent.mkdir(parents=True, exist_ok=True)
        self.spawn(
            [
                *compiler,
                "-shared",
                *shlex.split(os.environ.get("LDFLAGS", "")),
                *objects,
                "-o",
                str(target),
            ]
        )


sources = sorted(map(str, FOLDER.rglob("*.cpp")))
setup(
    ext_modules=[
        Extension(f"dask_dml._kernels.{name}", sources, py_limited_api=True)
        for name in MODULE_FLAGS
    ],
    cmdclass={"build_ext": BuildKernels},
    options={"bdist_wheel": {"py_limited_api": "cp311"}},
)
