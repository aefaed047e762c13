"""The settings by which a scheduler and a worker know each other and their clients: TLS, tokens, certificates."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from zoofleet._serving.settings import Settings, setting

__all__ = ["SecuritySettings"]

_PANEL: Final = "Security"
_FILE: Final = "a file that this program may read"


@dataclass(frozen=True, slots=True, kw_only=True)
class SecuritySettings(Settings):
    """What docs/security.md is about. Files that change are read again."""

    tls_certificate: str | None = setting(
        None,
        "PEM file of this server's certificate with its chain. With it, the server takes encrypted connections only. "
        "The program also shows it to servers that ask for a certificate.",
        metavar="FILE",
        accepts=_FILE,
        unset="connections are not encrypted",
        panel=_PANEL,
    )
    tls_key: str | None = setting(
        None,
        "PEM file of the private key of that certificate.",
        metavar="FILE",
        accepts=_FILE,
        unset="none",
        panel=_PANEL,
    )
    tls_ca: str | None = setting(
        None,
        "PEM file of the authorities that sign the certificates of the servers that this program connects to: workers, "
        "for a scheduler; schedulers, for a worker. With it, those connections are encrypted.",
        metavar="FILE",
        accepts=f"{_FILE}, or public for those that the public trusts",
        unset="connections are not encrypted",
        panel=_PANEL,
    )
    tls_server_name: str | None = setting(
        None,
        "The name in the certificates of the servers that this program connects to, where it does not connect to them "
        "by that name.",
        metavar="HOST",
        accepts="a host's name",
        unset="the one in the address",
        panel=_PANEL,
    )
    tls_client_ca: str | None = setting(
        None,
        "PEM file of the authorities that sign clients' certificates. With it, all clients must show one (mutual TLS).",
        metavar="FILE",
        accepts=_FILE,
        unset="clients need no certificate",
        panel=_PANEL,
    )
    tls_client_crl: str | None = setting(
        None,
        "PEM file of the certificates that those authorities have revoked (X509 CRLs). Whoever shows one is refused.",
        metavar="FILE",
        accepts=_FILE,
        unset="none is revoked",
        panel=_PANEL,
    )
    tokens_file: str | None = setting(
        None,
        "File that says who is who: a line for each token, certificate or JWT's subject, with its tenant and roles.",
        metavar="FILE",
        accepts=_FILE,
        unset="every caller may do everything",
        panel=_PANEL,
    )
    token_file: str | None = setting(
        None,
        "File with the token by which this program says who it is: a scheduler to workers, a worker to schedulers.",
        metavar="FILE",
        accepts=_FILE,
        unset="none",
        panel=_PANEL,
    )
    jwks: str | None = setting(
        None,
        "File or URL of the keys (JWKS) that sign clients' JWTs.",
        metavar="FILE|URL",
        matches=re.compile(r"https://\S+|(?!\w+://).+").fullmatch,
        accepts="a file, or an https:// URL",
        unset="no JWTs are taken",
        panel=_PANEL,
    )
    jwt_issuer: str | None = setting(
        None, "The issuer (iss) of those JWTs.", metavar="TEXT", accepts="any text", unset="none", panel=_PANEL
    )
    jwt_audience: str | None = setting(
        None,
        "The audience (aud) that those JWTs must be for.",
        metavar="TEXT",
        accepts="any text",
        unset="none",
        panel=_PANEL,
    )
    insecure: bool = setting(
        False,
        "Listen beyond this machine without TLS or without knowing who calls, and send the token over connections that "
        "are not encrypted.",
        metavar="FLAG",
        accepts="no value; the variable: 1 or 0",
        panel=_PANEL,
    )

    @property
    def authenticates(self) -> bool:
        """Whether callers must say who they are, and may do only what their roles allow."""
        return self.tokens_file is not None or self.jwks is not None
