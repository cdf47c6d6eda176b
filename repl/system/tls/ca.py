"""A small certificate authority (CA) for the nodes of one installation.

It returns keys and certificates as PEM and writes no files. The CA key is needed only to issue
certificates. An operator who keeps it can issue certificates for more nodes later.
"""

from __future__ import annotations

import datetime
import ipaddress
import secrets
from collections.abc import Sequence

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

#: New certificates are backdated by this much, to tolerate clock skew between nodes.
BACKDATED = datetime.timedelta(hours=1)
#: A new CA outlives its first certificates by this much, so that they can be renewed under it.
AUTHORITY_EXTRA_DAYS = 3650


def authority_days(days: int) -> int:
    """Return the lifetime of a new CA whose first certificates are valid for `days` days."""
    return max(days, AUTHORITY_EXTRA_DAYS) + AUTHORITY_EXTRA_DAYS


class Authority:
    """A CA: a private key and its self-signed certificate."""

    def __init__(self, key: ec.EllipticCurvePrivateKey, certificate: x509.Certificate) -> None:
        self._key = key
        self._certificate = certificate

    @classmethod
    def new(cls, now: datetime.datetime, days: int, title: str = "") -> Authority:
        """Create a CA that is valid for `days` days.

        By default its name is unique. Certificates of release 0.1.0 name their CA by nothing else.
        """
        key = ec.generate_private_key(ec.SECP256R1())
        name = _name(title or f"repl authority {secrets.token_hex(8)}")
        until = now + datetime.timedelta(days=days)
        certificate = (
            _builder(name, name, key.public_key(), now, until)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_usage(signs_certificates=True), critical=True)
            .sign(key, hashes.SHA256())
        )
        return cls(key, certificate)

    @classmethod
    def load(cls, certificate: bytes, key: bytes) -> Authority:
        """Load the CA that has this EC key from PEM, which may hold others. Raises ValueError."""
        loaded = serialization.load_pem_private_key(key, password=None)
        if not isinstance(loaded, ec.EllipticCurvePrivateKey):
            raise ValueError("the CA's key is not an EC key, as tls init creates it")
        for read in _load_all(certificate):
            if read.public_key() == loaded.public_key():
                return cls(loaded, read)
        raise ValueError("the CA's certificate does not match its key")

    @property
    def expires(self) -> datetime.datetime:
        """When the CA ends. No certificate that it issues ends later."""
        return self._certificate.not_valid_after_utc

    def pem(self) -> tuple[bytes, bytes]:
        """Return (certificate, key)."""
        return _pem(self._certificate, self._key)

    def certify(
        self, node: str, now: datetime.datetime, days: int, hosts: Sequence[str] = ()
    ) -> tuple[bytes, bytes]:
        """Issue a node's (certificate, key), valid for both TLS server and client use.

        `hosts` are the additional names and IP addresses by which NBD clients reach the node.
        """
        alternatives = list(dict.fromkeys(map(_host, (node, *hosts))))
        return self._issue(
            node,
            now,
            days,
            [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH],
            [x509.SubjectAlternativeName(alternatives)],
        )

    def certify_client(self, client: str, now: datetime.datetime, days: int) -> tuple[bytes, bytes]:
        """Issue an NBD client's (certificate, key).

        Nodes identify each other by DNS name, and this certificate has none. So a client cannot
        pass for a node, whatever its name.
        """
        return self._issue(client, now, days, [ExtendedKeyUsageOID.CLIENT_AUTH], [])

    def renew(
        self, old: bytes, now: datetime.datetime, days: int, hosts: Sequence[str] = ()
    ) -> tuple[bytes, bytes]:
        """Issue a (certificate, key) for the names of `old`, and `hosts`. Raises ValueError."""
        read = _load_all(old)[0]
        names = read.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
        if not names:
            raise ValueError("it has no common name")
        if not any(isinstance(each.value, x509.SubjectAlternativeName) for each in read.extensions):
            return self.certify_client(str(names[0].value), now, days)
        return self.certify(str(names[0].value), now, days, [*names_of_pem(old)[0], *hosts])

    def _issue(
        self,
        name: str,
        now: datetime.datetime,
        days: int,
        uses: list[x509.ObjectIdentifier],
        alternatives: Sequence[x509.SubjectAlternativeName],
    ) -> tuple[bytes, bytes]:
        key = ec.generate_private_key(ec.SECP256R1())
        until = min(now + datetime.timedelta(days=days), self.expires)
        builder = _builder(_name(name), self._certificate.subject, key.public_key(), now, until)
        for each in alternatives:
            builder = builder.add_extension(each, critical=False)
        certificate = (
            builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(self._key_identifier(), critical=False)
            .add_extension(_usage(signs_certificates=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
            .sign(self._key, hashes.SHA256())
        )
        return _pem(certificate, key)

    def _key_identifier(self) -> x509.AuthorityKeyIdentifier:
        """Return the reference to this CA's key, which Python 3.13 and later insist on."""
        try:
            own = self._certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier)
        except x509.ExtensionNotFound:
            return x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own.value)


def _load_all(pem: bytes) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(pem)
    except x509.InvalidVersion as error:
        raise ValueError(str(error)) from error


def split_pem(pem: bytes) -> list[bytes]:
    """Return each certificate in `pem`, at least one. Raises ValueError."""
    return [each.public_bytes(serialization.Encoding.PEM) for each in _load_all(pem)]


def is_issued_by(certificate: bytes, authority: bytes) -> bool:
    """Return whether the first certificate in `authority` has signed `certificate`."""
    try:
        _load_all(certificate)[0].verify_directly_issued_by(_load_all(authority)[0])
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True


def check_issued(certificate: bytes, key: bytes, authority: bytes, name: str) -> None:
    """Raise ValueError unless a CA in `authority` has issued `certificate` for `name` and `key`."""
    damaged = ValueError("it, its key or its CA is damaged, or another CA has signed it")
    try:
        read, trusted = _load_all(certificate)[0], split_pem(authority)
        public_key = serialization.load_pem_private_key(key, password=None).public_key()
    except (ValueError, TypeError, UnsupportedAlgorithm):
        raise damaged from None
    if not any(is_issued_by(certificate, each) for each in trusted):
        raise damaged
    if read.public_key() != public_key:
        raise ValueError("it does not match its key")
    if name not in names_of_pem(certificate)[0]:
        raise ValueError(f"it is not for {name}")


def validity_of_pem(certificate: bytes) -> tuple[datetime.datetime, datetime.datetime]:
    """Return when a PEM certificate becomes valid, and when it expires. Raises ValueError."""
    read = x509.load_pem_x509_certificate(certificate)
    return read.not_valid_before_utc, read.not_valid_after_utc


def fingerprint_of_pem(certificate: bytes) -> str:
    """Return the SHA-256 of a PEM certificate as 64 hexadecimal digits; raises ValueError."""
    return x509.load_pem_x509_certificate(certificate).fingerprint(hashes.SHA256()).hex()


def names_of_pem(certificate: bytes) -> tuple[list[str], datetime.datetime]:
    """Return the names and the expiry time of a PEM certificate. Raises ValueError.

    The names are its DNS names and IP addresses, or its common name if it has no alternative names.
    """
    read = x509.load_pem_x509_certificate(certificate)
    try:
        names = read.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        common = read.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
        return [str(each.value) for each in common], read.not_valid_after_utc
    found = list(names.get_values_for_type(x509.DNSName))
    found += [str(address) for address in names.get_values_for_type(x509.IPAddress)]
    return found, read.not_valid_after_utc


def _host(text: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(text))
    except ValueError:
        return x509.DNSName(text)


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePublicKey,
    now: datetime.datetime,
    until: datetime.datetime,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - BACKDATED)
        .not_valid_after(until)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )


def _pem(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> tuple[bytes, bytes]:
    return (
        certificate.public_bytes(serialization.Encoding.PEM),
        key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        ),
    )
