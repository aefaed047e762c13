"""Who is who: callers by their tokens, JWTs and certificates.

The file of `tokens_file` has a line for each:

    # credential                                                              tenant  roles
    sha256:5e884898da28047151d0e56f8dc6292773603d0d6aabbd62a11ef721d1542d8    acme    submit,read
    certificate:worker.zoofleet.svc                                           -       worker
    subject:system:serviceaccount:vision:uploader                             acme    submit

It holds hashes of tokens only. Tokens are random, so that a plain SHA-256 keeps them secret.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

from zoofleet._serving.auth.roles import Role
from zoofleet._serving.auth.settings import SecuritySettings
from zoofleet._wire.names import TENANT_RULE, is_tenant
from zoofleet._wire.watched import Watched
from zoofleet.errors import InvalidArgumentError, PermissionDeniedError, UnauthenticatedError

__all__ = ["Caller", "Identities"]


_CREDENTIAL: Final = re.compile(r"sha256:[0-9a-f]{64}|(certificate|subject):\S+")
_ROLES: Final = {role.value: role for role in Role}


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
        self._jwts = None
        if config.jwks:
            from zoofleet._serving.auth.jwts import Jwts  # PyJWT takes 0.1 s to import

            self._jwts = Jwts(config)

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
