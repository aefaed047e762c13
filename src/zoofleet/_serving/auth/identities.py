"""Who is who: callers by their tokens, JWTs and certificates.

The file of `tokens_file` has a line for each:

    # credential                                                              tenant  roles
    sha256:5e884898da28047151d0e56f8dc6292773603d0d6aabbd62a11ef721d1542d8    acme    submit,read
    certificate:worker.zoofleet.svc                                           -       worker
    subject:system:serviceaccount:vision:uploader                             acme    submit

It holds hashes of tokens only. Tokens are random, so that a plain SHA-256 keeps them secret.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import math
import os
import re
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

import jwt

from zoofleet._serving.auth.roles import Role
from zoofleet._serving.auth.settings import SecuritySettings
from zoofleet._wire.names import TENANT_RULE, is_tenant
from zoofleet._wire.watched import Watched
from zoofleet.errors import InvalidArgumentError, PermissionDeniedError, UnauthenticatedError, UnavailableError

__all__ = ["Caller", "Identities"]

_log: Final = logging.getLogger(__name__)

_CREDENTIAL: Final = re.compile(r"sha256:[0-9a-f]{64}|(certificate|subject):\S+")
_ROLES: Final = {role.value: role for role in Role}

_ALGORITHMS: Final = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA")
"""All that sign with a private key. With the others, whoever can check a JWT could make one."""

_LEEWAY: Final = 30.0
"""Seconds by which clocks may differ."""

_FETCH_SECONDS: Final = 5.0
"""How long the keys may take to be fetched."""

_FETCH_PAUSE: Final = 2.0
"""Least seconds from the begin of a fetch to that of the next one, whatever keys callers name."""

_FRESH_SECONDS: Final = 300.0
"""Age of the keys from which on they are fetched again: the issuer may have withdrawn some."""

_STALE_SECONDS: Final = 3600.0
"""Age from which on they count for nothing. Until then an issuer that does not answer keeps nobody out."""


@dataclass(frozen=True, slots=True)
class Caller:
    """Somebody who calls.

    Attributes:
        tenant: the tenant that the caller belongs to; empty for those that belong to the cluster.
        roles: what the caller may do.
        line: identifies the caller's line in the tokens file; empty if it has none.
    """

    tenant: str
    roles: frozenset[Role]
    line: bytes = field(default=b"", compare=False, repr=False)

    def may(self, role: Role) -> bool:
        """Return whether the caller may do what needs a role."""
        return role in self.roles or (Role.OPERATE in self.roles and role in (Role.SUBMIT, Role.READ))


class Identities:
    """Tells callers by what they show.

    Args:
        config: the server's settings.

    Raises:
        InvalidArgumentError: a file cannot be read or understood, or a setting is missing that goes with another one.
    """

    def __init__(self, config: SecuritySettings) -> None:
        # Callers' hashes are hashed again with a key that nobody knows: how long a look into the table takes then says
        # nothing about what is in it.
        self._key = os.urandom(32)
        self._lines = Watched({"tokens_file": config.tokens_file}, self._parse)
        self._jwts = _Jwts(config) if config.jwks else None

    async def of_token(self, token: str) -> Caller:
        """Return whose token this is.

        Raises:
            UnauthenticatedError: nobody's, or it is not valid any more.
            PermissionDeniedError: it is valid, and names no tenant or role.
            UnavailableError: the keys that sign JWTs cannot be fetched.
        """
        found = self._find("sha256:" + hashlib.sha256(token.encode()).hexdigest())
        if found is not None:
            return found
        if self._jwts is None or token.count(".") != 2:
            raise UnauthenticatedError("the call's token is not recognized")
        claims = await self._jwts.claims(token)
        return self._find(f"subject:{claims['sub']}") or _claimed(claims)

    def of_certificate(self, names: Iterable[str]) -> Caller:
        """Return whose certificate has these names.

        Raises:
            UnauthenticatedError: nobody's.
        """
        for name in names:
            if (found := self._find(f"certificate:{name}")) is not None:
                return found
        raise UnauthenticatedError("the call has no token, and its certificate is not recognized")

    def recheck(self, caller: Caller) -> None:
        """Raise UnauthenticatedError if the caller's line is gone, names another tenant, or has lost a role."""
        now = self._lines.value.get(caller.line) if caller.line else caller
        if now is None or now.tenant != caller.tenant or not all(map(now.may, caller.roles)):
            raise UnauthenticatedError("the call's credentials have been revoked")

    def _find(self, credential: str) -> Caller | None:
        return self._lines.value.get(self._digest(credential))

    def _digest(self, credential: str) -> bytes:
        return hashlib.blake2b(credential.encode(), key=self._key).digest()

    def _parse(self, tokens_file: bytes = b"") -> dict[bytes, Caller]:
        callers: dict[bytes, Caller] = {}
        for number, line in enumerate(tokens_file.decode("utf-8", "replace").splitlines(), 1):
            words = line.split("#", 1)[0].split()
            if words:
                shown = f"tokens_file, line {number}"
                if (digest := self._digest(words[0])) in callers:
                    raise InvalidArgumentError(
                        f"{shown} repeats the credential of an earlier line; accepted: each credential once"
                    )
                callers[digest] = replace(_caller(words, shown), line=digest)
        return callers


def _caller(words: list[str], shown: str) -> Caller:
    """Make a caller of the words of a line. Messages do not repeat the credential, which may be a token by mistake."""
    if len(words) != 3 or not _CREDENTIAL.fullmatch(words[0]):
        raise InvalidArgumentError(
            f"{shown} is not in the format 'CREDENTIAL TENANT ROLES'; accepted credentials: sha256:HASH of a token in "
            "lower case, certificate:NAME, subject:NAME (docs/security.md)"
        )
    tenant, roles = words[1], words[2].split(",")
    if unknown := [role for role in roles if role not in _ROLES]:
        raise InvalidArgumentError(f"{shown} has the role {unknown[0]!r}; accepted: {', '.join(_ROLES)}")
    caller = Caller("" if tenant == "-" else tenant, frozenset(_ROLES[role] for role in roles))
    if trouble := _trouble(caller):
        raise InvalidArgumentError(f"{shown}: {trouble}")
    return caller


def _claimed(claims: Mapping[str, Any]) -> Caller:
    """Make a caller of the claims `tenant` and `roles`: a list or a text with spaces, which may name others as well."""
    tenant, roles = claims.get("tenant", ""), claims.get("roles", ())
    named = roles.split() if isinstance(roles, str) else roles if isinstance(roles, list) else ()
    caller = Caller(str(tenant), frozenset(role for name, role in _ROLES.items() if name in named))
    if trouble := _trouble(caller):
        raise PermissionDeniedError(f"the JWT's claims 'tenant' and 'roles' are invalid: {trouble}")
    return caller


def _trouble(caller: Caller) -> str | None:
    """Return what is wrong with a caller, or None."""
    if not caller.roles:
        return f"no role is specified; accepted: {', '.join(_ROLES)}"
    if caller.tenant and not is_tenant(caller.tenant):
        return f"tenant {caller.tenant[:80]!r} is not {TENANT_RULE}"
    if not caller.tenant and caller.roles & {Role.SUBMIT, Role.READ} and Role.OPERATE not in caller.roles:
        return "no tenant is specified; the roles submit and read require one"
    return None


class _Jwts:
    """Checks JWTs.

    Args:
        config: the server's settings, `jwks` among them.

    Raises:
        InvalidArgumentError: issuer or audience is missing, or the file with the keys cannot be read.
    """

    def __init__(self, config: SecuritySettings) -> None:
        if not config.jwt_issuer or not config.jwt_audience:
            raise InvalidArgumentError("jwks is set without jwt_issuer and jwt_audience; set all three")
        self._issuer, self._audience = config.jwt_issuer, config.jwt_audience
        source = config.jwks or ""
        self._key_of: Callable[[str], Awaitable[jwt.PyJWK]]
        if source.startswith("https://"):
            self._key_of = _FetchedKeys(source).get
        else:
            file = Watched({"jwks": source}, _keys)

            async def key_of(name: str) -> jwt.PyJWK:
                return file.value[name]

            self._key_of = key_of

    async def claims(self, token: str) -> dict[str, Any]:
        """Return what a JWT says.

        Raises:
            UnauthenticatedError: it is not valid.
            UnavailableError: the keys cannot be fetched.
        """
        try:
            return jwt.decode(
                token,
                await self._key_of(jwt.get_unverified_header(token)["kid"]),
                algorithms=_ALGORITHMS,
                issuer=self._issuer,
                audience=self._audience,
                leeway=_LEEWAY,
                options={"require": ["exp", "sub"]},
            )
        except (jwt.DecodeError, KeyError, RecursionError):
            raise UnauthenticatedError("the call's JWT is not signed by a key of the issuer") from None
        except jwt.PyJWTError as error:  # such as that it has expired, or is for another audience
            raise UnauthenticatedError(f"the call's JWT is not valid: {error}") from None


class _FetchedKeys:
    """The keys at a URL. A JWT may name any key: so no more than one fetch goes on at a time, and few in a row.

    Nobody whose key is known waits for one.

    Args:
        url: where the keys are.
    """

    def __init__(self, url: str) -> None:
        self._client = jwt.PyJWKClient(url, cache_jwk_set=False, timeout=_FETCH_SECONDS)
        self._keys: dict[str, jwt.PyJWK] = {}
        self._fetched = -math.inf
        """When the fetch began that the keys are of, by `time.monotonic`."""
        self._tried = -math.inf
        """When the last fetch began."""
        self._trouble = ""
        """Why that one came to nothing; empty where it did not."""
        self._turn = asyncio.Lock()
        self._fetches: set[asyncio.Task[None]] = set()

    async def get(self, name: str) -> jwt.PyJWK:
        """Return the key of a name.

        Raises:
            KeyError: the issuer has none of this name.
            UnavailableError: it is not known whether the issuer has.
        """
        now = time.monotonic()
        if name in self._keys and now - self._fetched < _STALE_SECONDS:
            if now - self._tried >= _FRESH_SECONDS and not self._turn.locked():
                self._begin_fetch(now)
            return self._keys[name]
        await asyncio.shield(self._begin_fetch(now))  # others wait for it, too
        if self._trouble:
            raise UnavailableError("cannot fetch the JWT signing keys (JWKS); try again")
        return self._keys[name]

    def _begin_fetch(self, since: float) -> asyncio.Task[None]:
        fetch = asyncio.create_task(self._fetch(since))
        self._fetches.add(fetch)
        fetch.add_done_callback(self._fetches.discard)
        return fetch

    async def _fetch(self, since: float) -> None:
        """Fetch the keys, unless somebody else has begun to after `since`."""
        async with self._turn:
            if self._tried > since:
                return
            await asyncio.sleep(self._tried + _FETCH_PAUSE - time.monotonic())
            self._tried = time.monotonic()
            try:
                keys = await asyncio.to_thread(self._client.get_signing_keys)
            except (jwt.PyJWTError, OSError, ValueError) as error:
                self._trouble = str(error)
                _log.warning("cannot fetch the JWT signing keys (JWKS): %s", error)
            else:
                self._keys = {str(key.key_id): key for key in keys}
                self._fetched, self._trouble = self._tried, ""


def _keys(jwks: bytes) -> jwt.PyJWKSet:
    try:
        return jwt.PyJWKSet.from_json(jwks.decode())
    except (jwt.PyJWTError, ValueError, AttributeError):
        raise InvalidArgumentError("jwks has no keys; accepted: a JSON Web Key Set") from None
