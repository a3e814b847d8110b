import pytest

from tests.netns.applications.sites import Site


@pytest.fixture
def site(pod, family):
    with Site(pod, family) as stack:
        yield stack
