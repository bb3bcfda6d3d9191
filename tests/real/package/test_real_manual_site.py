"""The search and the tables of the manual's site, in a real browser."""

import subprocess
import sys
from urllib.parse import quote

import pytest

from tests.real.rigs.browser import browser
from tests.support.manual import ROOT

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")
    build = [sys.executable, "-m", "sphinx", "--quiet", "--conf-dir", "docs/site", ".", folder]
    subprocess.run(build, cwd=ROOT, check=True)
    return folder


@pytest.fixture(scope="module")
def page(tmp_path_factory):
    with browser(tmp_path_factory.mktemp("browser")) as opened:
        yield opened


@pytest.fixture
def search(site, page):
    """Return a function that searches the site, and returns the results' links in order."""

    def links(query):
        page.open(f"{site.as_uri()}/search.html?q={quote(query)}")
        page.wait("document.body.innerText.includes('Search finished')")
        return page.ask("[...document.querySelectorAll('.search li > a')].map(a => a.getAttribute('href'))")

    return links


@pytest.mark.parametrize(
    ("query", "link"),
    [
        ("VM", "docs/guides/guests.html"),
        ("KVM", "docs/guides/guests.html"),
        ("Red Hat", "docs/start/install.html#rpm"),
        ("rollback", "docs/start/install.html#rollback"),
        ("rollback", "docs/start/compose.html#roll-back"),
        ("policy", "docs/guides/policy.html"),
    ],
)
def test_the_section_is_among_the_first_results(search, query, link):
    assert link in search(query)[:3]


def test_design_notes_come_after_the_guides(search):
    folders = [link.split("/")[1] for link in search("tracking") if link.startswith("docs/")]
    assert "guides" in folders
    assert {*folders[folders.index("internals") :]} == {"internals"}


@pytest.mark.parametrize("name", ["settings", "api", "metrics"])
def test_a_phone_shows_every_cell_of_a_table(site, page, name):
    page.open(f"{site.as_uri()}/docs/reference/{name}.html", 390)
    edges = page.ask("[...document.querySelectorAll('td')].map(cell => cell.getBoundingClientRect().right)")
    assert max(edges) <= 390
