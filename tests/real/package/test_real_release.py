"""`make release` builds a folder, and hosts install from it with the commands of docs/operation/releases.md."""

import json
import os
import platform
import re
import shutil
import subprocess
import tarfile
from importlib import metadata

import pytest

from tests.real.rigs import conda
from tests.real.rigs.booted import ROOT, BootedLan, wait_for
from tests.real.rigs.bootedmesh import (
    EARLIER,
    NETWORK,
    UNIT_S,
    form,
    has_version,
    install,
    pinged,
    released_deb,
    wait_ready,
)
from tests.support import manual, releases

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

PAGE = manual.page("docs/operation/releases.md")
FROM_FOLDER = manual.example(PAGE, "sha256sum") + manual.example(PAGE, "trusted=yes")
SIGN = manual.example(PAGE, "--clearsign")
FROM_SERVER = manual.example(PAGE, "signed-by")
BUILD_FIX = manual.example(PAGE, "+fix1")
COMMIT = "git -c user.name=test -c user.email=test@example.com commit --allow-empty -m Change"
LIBRARIES = "/usr/share/doc/meshd/libraries.txt"
INDEX_EARLIER_RELEASE = """
    apt-ftparchive packages . >Packages
    apt-ftparchive -o APT::FTPArchive::Release::Origin=meshd \\
        -o APT::FTPArchive::Release::Date="$(date -uR -d 2020-01-01)" release . >../Release
    mv ../Release .
    sha256sum * >SHA256SUMS
"""
LOAD_EXTENSIONS = """
import glob, importlib, os
print(os.confstr("CS_GNU_LIBC_VERSION"))
for path in glob.glob("**/*.abi3.so", recursive=True) + glob.glob("**/*.cpython-312-*.so", recursive=True):
    print(importlib.import_module(path.split(".")[0].replace("/", ".")).__name__)
"""


def sh(script, folder, *, fails=False):
    """Run a script in a folder, and return its output and errors."""
    settings = os.environ | {"DPKG_DEB_COMPRESSOR_LEVEL": "0", "MAKEFLAGS": ""}  # the fastest
    done = subprocess.run(
        ["bash", "-ec", f"exec 2>&1; {script}"], cwd=folder, env=settings, capture_output=True, text=True
    )
    assert bool(done.returncode) == fails, done.stdout
    return done.stdout


def make_release(checkout, command="make release"):
    return checkout / sh(command, checkout).splitlines()[-1]


def version_of(release):
    return release.name.removeprefix("meshd-")


@pytest.fixture(scope="module")
def checkout(tmp_path_factory):
    """A clone whose last commit has this checkout's uncommitted changes, with a private file beside it."""
    folder = tmp_path_factory.mktemp("checkout")
    releases.git("clone", "--quiet", ".", folder)
    sh(f"git --work-tree='{ROOT}' add --all; {COMMIT}; git reset --hard; touch configs/private.key", folder)
    return folder


@pytest.fixture(scope="module")
def release(checkout):
    return make_release(checkout)


@pytest.fixture
def clone(checkout, tmp_path):
    sh(f"umask 077; git clone '{checkout}' other", tmp_path)
    return tmp_path / "other"


@pytest.fixture
def sources(release, tmp_path):
    """The unpacked source archive."""
    sh(f"tar -xf {release}/meshd_network-*.tar.gz", tmp_path)
    return tmp_path / f"meshd_network-{version_of(release)}"


@pytest.fixture
def lan(release):
    """Two hosts that have the release in /srv/meshd, and no other source of packages."""
    made = BootedLan(2)
    try:
        for host in made.hosts:
            host.sh("rm -f /etc/apt/sources.list /etc/apt/sources.list.d/*")
            shutil.copytree(release, host.root / "srv/meshd")
        yield made
    finally:
        made.remove()


def wait_for_version(lan, host, version):
    wait_ready(host)
    wait_for(
        f"version {version}", lambda: all(has_version(each, host, version) for each in lan.hosts), UNIT_S
    )


def test_release_has_the_documented_files_and_a_checksum_for_each(release):
    cells = " ".join(re.findall(r"(?m)^\| (`.*?) \|", PAGE))
    documented = {*re.findall(r"`(.*?)`", cells.replace("VERSION", version_of(release)))}
    assert {path.name for path in release.iterdir()} == documented
    checked = re.findall("(.*): OK", sh("LC_ALL=C sha256sum --check SHA256SUMS", release))
    assert {*checked} == documented - {"SHA256SUMS"}
    assert re.findall("Architecture: (.*)", (release / "Packages").read_text()) == ["amd64", "arm64"]
    home = sh("tar -xOf meshd-manual-*.tar.gz --wildcards '*/docs/index.html'", release)
    assert f"meshd {version_of(release)} manual" in home


def test_source_archive_has_exactly_the_committed_files(checkout, release):
    with tarfile.open(next(release.glob("meshd_network-*.tar.gz"))) as archive:
        names = [name.partition("/")[2] for name in archive.getnames()]
    assert sorted(names) == sorted(["PKG-INFO", *sh("git ls-files", checkout).splitlines()])


@pytest.mark.parametrize("architecture", ["amd64", "arm64"])
def test_package_bundles_and_lists_the_libraries_that_the_tests_use(release, architecture, tmp_path):
    sh(f"dpkg-deb --extract {release}/*_{architecture}.deb .", tmp_path)
    folder = tmp_path / "usr/lib/meshd"
    _, *rows = (tmp_path / LIBRARIES.lstrip("/")).read_text().splitlines()
    assert len(rows) == len([*folder.glob("*.dist-info")]) - 1  # meshd itself
    for row in rows:
        name, version, licence = row.split(maxsplit=2)
        (bundled,) = metadata.distributions(name=name, path=[str(folder)])
        assert version == bundled.version == metadata.version(name)
        assert re.search("MIT|BSD|Apache|MPL|PSF", licence), f"check that the package may bundle {name}"


def test_second_build_for_one_architecture_in_another_folder_and_time_zone_is_identical(release, clone):
    again = make_release(clone, "umask 077; TZ=JST-9 LC_ALL=C COLUMNS=50 make release ARCHES=amd64")
    checksums = "grep -v -e Packages -e Release SHA256SUMS"
    assert sh(checksums, again) == sh(f"{checksums} | grep -v -e arm64 -e aarch64", release)
    # The index differs only by the entry for arm64, and so by its own checksums.
    assert sh("cat Packages", again) == sh("sed '/^$/q' Packages", release)
    assert sh("grep -v Packages Release", again) == sh("grep -v Packages Release", release)


def test_make_rpm_in_the_source_archive_builds_the_same_rpms(release, sources):
    sh("umask 077; TZ=JST-9 unshare --uts sh -c 'hostname other; make rpm'", sources)
    assert sh("sha256sum *.rpm", sources / "dist") == sh("grep rpm$ SHA256SUMS", release)


@pytest.mark.parametrize(("architecture", "machine"), [("amd64", "x86_64"), ("arm64", "aarch64")])
def test_rpm_has_the_files_of_the_debian_package(release, architecture, machine, tmp_path):
    query = f"rpm --dbpath {tmp_path}/db --query --package {release}/*.{machine}.rpm --queryformat"
    assert sh(f"{query} %{{ARCH}}", tmp_path) == machine
    listed = sh(f"{query} '[%{{FILEDIGESTS}} %{{FILENAMES}}\\n]' | grep -v '^ '", tmp_path)
    in_rpm = dict(line.split(maxsplit=1) for line in listed.splitlines())
    sh(f"dpkg-deb --extract {release}/*_{architecture}.deb deb", tmp_path)
    listed = sh("find . -type f -exec sha256sum {} +", tmp_path / "deb")
    in_deb = dict(line.split(maxsplit=1) for line in listed.splitlines())

    def only_in(one, other):
        return {one[digest].rpartition("/")[2] for digest in one.keys() - other.keys()}

    # The two commands name another Python. The Debian package also has a file "meshd" for lintian.
    assert only_in(in_deb, in_rpm) == {"meshd", "meshctl"}
    assert only_in(in_rpm, in_deb) - {"LICENSE"} == {
        "meshd",
        "meshctl",
        "service.sh",
        "cleanup.sh",
        "meshd-purge",
    }


@pytest.mark.parametrize("architecture", ["amd64", "arm64"])
def test_libraries_need_no_newer_glibc_than_rhel_9_has(release, architecture, tmp_path):
    sh(f"dpkg-deb --extract {release}/*_{architecture}.deb .", tmp_path)
    minors = sh("grep -rahoP --include='*.so*' 'GLIBC_2\\.\\K\\d+' usr/lib/meshd", tmp_path).split()
    assert max(map(int, minors)) <= 34


@pytest.mark.skipif(platform.machine() != "x86_64", reason="needs an x86-64 machine")
def test_libraries_load_with_python_3_12_on_glibc_2_34(release, tmp_path):
    sh(f"dpkg-deb --extract {release}/*_amd64.deb .", tmp_path)
    glibc = conda.install("glibc", "sysroot_linux-64=2.34") / "x86_64-conda-linux-gnu/sysroot/lib64"
    python = conda.install("python", "python=3.12") / "bin/python3.12"
    command = f"{glibc}/ld-linux-x86-64.so.2 --library-path {glibc} {python} -S -c '{LOAD_EXTENSIONS}'"
    version, *loaded = sh(command, tmp_path / "usr/lib/meshd").splitlines()
    assert version == "glibc 2.34"
    assert {"_cffi_backend", "cryptography", "msgpack", "msgspec", "yaml"} <= {
        name.split(".")[0] for name in loaded
    }


def test_unpinned_library_stops_the_build(sources):
    said = sh("sed -i /^idna==/d .ci/constraints.txt; make deb", sources, fails=True)
    assert "the library idna is not pinned" in said
    assert not (sources / "dist").exists()


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ("echo >>README.md", "uncommitted changes"),
        ("export VERSION=v0.7.41", "unsupported form"),
        ("rm -rf .git", "not a Git clone"),
        ("git rev-parse HEAD >.git/shallow", "git fetch --unshallow"),
        ("export VERSION=0.7.41; mkdir -p dist/meshd-0.7.41", "exists already"),
    ],
)
def test_unsuitable_checkout_is_refused(clone, change, error):
    assert error in sh(f"{change}; systemd/release amd64", clone, fails=True)


def test_apt_installs_from_the_folder_and_upgrades_to_the_next_release(lan, release):
    first, second = lan.hosts
    folder = second.root / "srv/meshd"
    sh(f"rm *; cp '{released_deb(releases.PREVIOUS)}' .; {INDEX_EARLIER_RELEASE}", folder)
    for host in lan.hosts:
        assert not re.search("(?m)^[WE]:", host.sh(f"exec 2>&1; {FROM_FOLDER}"))
    second.run("meshctl", "join", json.loads(first.sh("meshctl -o json init"))["token"])
    first.run("meshctl", "network", "create", NETWORK)
    wait_for_version(lan, first, version_of(release))
    wait_for_version(lan, second, EARLIER)

    with pinged(second, first):
        shutil.copytree(release, folder, dirs_exist_ok=True)
        second.sh(FROM_FOLDER)
        wait_for_version(lan, second, version_of(release))


def test_apt_upgrades_the_last_release_from_a_signed_folder_on_a_web_server(lan, release, tmp_path_factory):
    form(lan, released_deb(releases.PREVIOUS))
    server, host = lan.hosts
    folder = server.root / "srv/meshd"
    new_key = f"""
        export GNUPGHOME={tmp_path_factory.mktemp("gpg")}
        trap 'gpgconf --kill gpg-agent' EXIT
        gpg --batch --passphrase '' --quick-generate-key KEY ed25519
    """
    sh(new_key + SIGN, folder)
    server.sh("systemd-run python3 -m http.server --directory /srv/meshd")
    url = f"http://{server.address}:8000/"
    wait_for("the web server", lambda: host.sh(f"curl -s {url}", check=False), UNIT_S)
    commands = "exec 2>&1\n" + FROM_SERVER.replace("URL", url)
    assert "is not signed" in host.sh(commands, check=False)

    host.put(folder / "meshd.gpg", "/etc/apt/keyrings")
    with pinged(host, server):
        host.sh(commands)
        wait_for_version(lan, host, version_of(release))


def test_package_built_without_git_with_a_changed_library_replaces_the_release(
    lan, release, sources, tmp_path
):
    architecture = sh("dpkg --print-architecture", sources).strip()
    form(lan, next(release.glob(f"*_{architecture}.deb")))
    sh("sed -i 's/^segno==.*/segno==1.6.1/' .ci/constraints.txt", sources)
    (tmp_path / "git").symlink_to("/bin/false")
    sh(f"export PATH={tmp_path}:$PATH ARCHES={architecture}; {BUILD_FIX}", sources)
    host = lan.hosts[0]
    assert "1 upgraded" in install(host, next(sources.glob("dist/*.deb")))
    wait_for_version(lan, host, f"{version_of(release)}+fix1")
    assert host.sh(f"grep ^segno {LIBRARIES}").split()[1] == "1.6.1"
    assert host.sh("cd /usr/lib/meshd; python3 -c 'import segno; print(segno.__version__)'") == "1.6.1\n"
