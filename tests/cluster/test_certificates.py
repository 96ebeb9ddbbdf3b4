"""Creation and loading of a CA folder."""

from __future__ import annotations

import os
import shutil
import stat
from collections.abc import Callable
from pathlib import Path

import pytest
from cryptography import x509
from hypothesis import given
from hypothesis import strategies as st

from ripieno.cluster.certificates import CertificateInvalid, init_certificates, load_server, load_site
from ripieno.cluster.certificates.name_validation import (
    NAME,
    check_host,
    check_site_name,
    make_site_uri,
    parse_site_uris,
)


def files(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.fixture
def authority(tmp_path: Path) -> Path:
    folder = tmp_path / "authority"
    init_certificates(folder, ["127.0.0.1", "engine.example"], ["north", "south"])
    return folder


def test_server_and_sites_have_separate_folders_with_owner_only_files(authority: Path) -> None:
    ends = [
        f"{end}/{file}" for end in ("server", "site-north", "site-south") for file in ("ca.pem", "cert.pem", "key.pem")
    ]
    assert sorted(files(authority)) == sorted(["ca.pem", "ca-key.pem", *ends])
    for path in (authority, *authority.rglob("*")):
        assert stat.S_IMODE(path.stat().st_mode) == (0o700 if path.is_dir() else 0o600), path
        assert path.stat().st_uid == os.geteuid()


def test_the_ca_key_is_not_distributed(authority: Path) -> None:
    key = (authority / "ca-key.pem").read_bytes()
    assert [name for name, data in files(authority).items() if key in data] == ["ca-key.pem"]


def test_sites_are_added_without_overwriting_files(authority: Path) -> None:
    before = files(authority)
    result = init_certificates(authority, [], ["south", "west"])
    assert [path.name for path in result.new] == ["site-west"]
    assert {path.name for path in result.kept} == {"server", "site-south"}
    after = files(authority)
    assert {name: after[name] for name in before} == before
    assert load_site(authority / "site-west").name == "west"


def test_certificates_load_after_their_folder_is_moved(authority: Path, tmp_path: Path) -> None:
    carried = Path(shutil.copytree(authority / "site-north", tmp_path / "elsewhere"))
    assert load_site(carried).name == "north"
    assert load_server(authority / "server", "127.0.0.1").name == "127.0.0.1"
    for host in ("engine.example", "0.0.0.0", "::", ""):
        load_server(authority / "server", host)


def test_a_server_certificate_has_dns_names_and_ip_addresses(authority: Path) -> None:
    certificate = x509.load_pem_x509_certificate((authority / "server" / "cert.pem").read_bytes())
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == ["engine.example"]
    assert [str(address) for address in names.get_values_for_type(x509.IPAddress)] == ["127.0.0.1"]


def test_an_expired_certificate_is_reported_with_its_date_and_the_fix(tmp_path: Path) -> None:
    init_certificates(tmp_path / "a", ["localhost"], ["north"], days=-3)
    loads: list[Callable[[], object]] = [
        lambda: load_site(tmp_path / "a" / "site-north"),
        lambda: load_server(tmp_path / "a" / "server", ""),
    ]
    for load in loads:
        with pytest.raises(CertificateInvalid, match=r"cert.pem: expired on 20\d\d-\d\d-\d\d; .*certs init"):
            load()


def test_mismatched_certificate_files_are_reported(authority: Path, tmp_path: Path) -> None:
    site = authority / "site-north"
    other = tmp_path / "other"
    init_certificates(other, ["localhost"], ["north"])
    cases: dict[str, Callable[[], object]] = {
        "server/cert.pem: .*ripieno://site/": lambda: load_site(authority / "server"),
        "cert.pem: .*'server' folder": lambda: load_server(site, "127.0.0.1"),
        "127.0.0.1, engine.example.*10.0.0.1": lambda: load_server(authority / "server", "10.0.0.1"),
        "cert.pem: .*signed.*ca.pem": lambda: _mixed(tmp_path / "m1", site, other, "ca.pem"),
        "key.pem: .*cert.pem": lambda: _mixed(tmp_path / "m2", site, authority / "site-south", "key.pem"),
        "cert.pem: .*PEM certificate": lambda: _corrupt(tmp_path / "m3", site, "cert.pem"),
        "key.pem: .*private key": lambda: _corrupt(tmp_path / "m4", site, "key.pem"),
        "nowhere/ca.pem: .*No such file": lambda: load_site(tmp_path / "nowhere"),
    }
    for reason, load in cases.items():
        with pytest.raises(CertificateInvalid, match=reason):
            load()


def _mixed(folder: Path, site: Path, other: Path, file: str) -> None:
    shutil.copytree(site, folder)
    shutil.copy(other / file, folder / file)
    load_site(folder)


def _corrupt(folder: Path, site: Path, file: str) -> None:
    shutil.copytree(site, folder)
    (folder / file).write_bytes(b"nothing")
    load_site(folder)


@pytest.mark.parametrize(
    ("hosts", "sites", "reason"),
    [
        (["localhost"], ["North"], "'North' .* site name"),
        (["localhost"], ["../north"], "'../north' .* site name"),
        (["localhost:7000"], [], "'localhost:7000' .* host.* port"),
        ([], ["north"], "server: .* host"),
    ],
)
def test_invalid_names_are_rejected_before_any_file_is_written(
    tmp_path: Path, hosts: list[str], sites: list[str], reason: str
) -> None:
    with pytest.raises(CertificateInvalid, match=reason):
        init_certificates(tmp_path / "authority", hosts, sites)
    assert list(tmp_path.iterdir()) == []


def test_an_existing_server_certificate_is_not_reissued_for_other_hosts(authority: Path) -> None:
    before = files(authority)
    with pytest.raises(CertificateInvalid, match=r"engine.example.*10.0.0.1.*remove .*server"):
        init_certificates(authority, ["127.0.0.1", "10.0.0.1"], ["west"])
    assert files(authority) == before


def test_a_ca_without_its_key_cannot_add_sites(authority: Path) -> None:
    (authority / "ca-key.pem").unlink()
    with pytest.raises(CertificateInvalid, match=r"ca-key.pem: .*No such file"):
        init_certificates(authority, [], ["west"])


@given(st.from_regex(NAME, fullmatch=True))
@pytest.mark.slow
def test_a_site_name_round_trips_through_its_uri_and_is_path_safe(name: str) -> None:
    assert check_site_name(name) == ""
    assert parse_site_uris(["spiffe://other", make_site_uri(name)]) == (name,)
    assert Path(f"site-{name}").name == f"site-{name}"


@given(st.text(max_size=80))
def test_an_invalid_name_lists_the_allowed_characters(text: str) -> None:
    assert (check_site_name(text) == "") == bool(NAME.fullmatch(text))


@given(st.one_of(st.ip_addresses().map(str), st.just("localhost"), st.just("a.b-c.example")))
def test_hosts_may_be_addresses_or_names_without_a_port(host: str) -> None:
    assert check_host(host) == ""
    assert check_host(f"[{host}]:7000") != ""
