"""A cell with several URLs is an error, but one URL may contain another."""

import pytest

from zoofleet._storage.storage import Storage
from zoofleet.errors import InvalidUriError

STORAGE = Storage(["https://"])


@pytest.mark.parametrize("separator", [", ", ",", ";", " ", "|", " | ", "\n", "\r\n"])
@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("https://a.test/1.JPG?v=2", "https://b.test/2.jpg"),
        ("https://a.test/1.jpg?v=2", "//a.test/2.jpg"),
        ("https://a.test/image/1", "https://a.test/image/2"),
    ],
)
def test_several_urls_are_refused(first, separator, second):
    with pytest.raises(InvalidUriError, match="followed by another URI; accepted: one per row"):
        STORAGE.check(first + separator + second)


@pytest.mark.parametrize(
    "url",
    [
        "https://cdn.test/fetch/w_300,h_200/https://shop.test/1.jpg",
        "https://cdn.test/300x,https://shop.test/1.jpg",
        "https://cdn.test/?url=https://shop.test/1.jpg",
    ],
)
def test_the_url_of_an_image_proxy_is_accepted(url):
    assert STORAGE.check(url) is None
