from tests.kernel.inplace import here, sockets  # noqa: F401 - fixtures
