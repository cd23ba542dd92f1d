"""Adds the compiled kernels to the package; pyproject.toml has everything else."""

import shutil
import sys
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build import build
from setuptools.command.build_ext import build_ext
from setuptools.errors import CompileError

sys.path.insert(0, str(Path(__file__).resolve().parent))

from build_kernels import RELEASE_FLAGS, Build, BuildError, Target, list_requirements

TARGET = Target()


class BuildAfresh(build):
    """Keeps the files of earlier builds out of the wheel, where they would fail the digest."""

    def run(self) -> None:
        shutil.rmtree(Path(self.build_lib, "dask_dml"), ignore_errors=True)
        super().run()


class BuildKernels(build_ext):
    """Builds with our compiler and flags, instead of those that Python was built with."""

    def run(self) -> None:
        folder = Path(self.get_ext_fullpath(self.extensions[0].name)).parent
        try:
            Build(TARGET, RELEASE_FLAGS).write_modules(folder)
        except BuildError as error:
            raise CompileError(error) from error  # setuptools shows this without a traceback.

    def get_ext_filename(self, fullname: str) -> str:
        return str(Path(*fullname.split("."))) + TARGET.suffix


try:
    TARGET.check()  # before pip downloads anything large
except BuildError as error:
    sys.exit(f"error: {error}")

setup(
    ext_modules=[
        Extension(f"dask_dml._math.kernels.{name}", sources=[]) for name in TARGET.modules
    ],
    cmdclass={"build": BuildAfresh, "build_ext": BuildKernels},
    setup_requires=list_requirements(TARGET),
    options={"bdist_wheel": {"py_limited_api": "cp311"}},
)
