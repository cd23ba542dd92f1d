import pytest
from support import databases


@pytest.fixture(scope="module")
def server():
    with databases.postgresql_server() as folder:
        yield folder
