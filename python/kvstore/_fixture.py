"""The plugin that pytest finds by itself. No other module needs pytest."""

from collections.abc import Iterator

import pytest

from .testing import Cluster


@pytest.fixture
def kvstore_cluster() -> Iterator[Cluster]:
    """A new cluster of three nodes."""
    with Cluster() as cluster:
        yield cluster
