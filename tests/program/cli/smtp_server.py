"""An SMTP server on loopback for the e-mail tests.

Usage: smtp_server.py MAILBOX CERT KEY PASSWORD

Prints its plain, STARTTLS and implicit TLS ports on one line, then appends each message to
MAILBOX as a line of JSON. It rejects nobody@, defers busy@ once, and full@ always.
"""

import asyncio
import email
import email.policy
import json
import ssl
import sys
from pathlib import Path

from aiosmtpd.smtp import SMTP, AuthResult

MAILBOX, CERT, KEY, PASSWORD = sys.argv[1:]


def store(record):
    with Path(MAILBOX).open("a", encoding="utf-8") as mailbox:
        mailbox.write(json.dumps(record) + "\n")


class Handler:
    """Decides about recipients and stores messages."""

    deferred = False

    async def handle_RCPT(self, _server, _session, envelope, address, _options):
        if address.startswith("nobody@"):
            return "550 no such user"
        if address.startswith("busy@") and not self.deferred:
            self.deferred = True
            return "451 try again later"
        if address.startswith("full@"):
            return "452 mailbox full"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, server, session, envelope):
        message = email.message_from_bytes(envelope.content, policy=email.policy.default)
        record = {
            "to": envelope.rcpt_tos,
            "hello": session.host_name,
            "encrypted": server.transport.get_extra_info("ssl_object") is not None,
            "authenticated": bool(session.authenticated),
            "headers": {name.lower(): str(value) for name, value in message.items()},
            "body": message.get_content(),
        }
        store(record)
        return "250 OK"


def authenticate(_server, _session, _envelope, _mechanism, login):
    valid = (login.login, login.password) == (b"cairn", PASSWORD.encode())
    return AuthResult(success=valid, handled=False)


async def main():
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(CERT, KEY)
    handler = Handler()

    async def listen(implicit=None, **options):
        def session():
            return SMTP(handler, hostname="localhost", authenticator=authenticate, **options)

        loop = asyncio.get_running_loop()
        return await loop.create_server(session, "127.0.0.1", 0, ssl=implicit)

    servers = [
        await listen(),
        await listen(tls_context=context, require_starttls=True, auth_required=True),
        await listen(implicit=context, auth_require_tls=False),
    ]
    print(*(server.sockets[0].getsockname()[1] for server in servers), flush=True)
    await asyncio.Event().wait()


asyncio.run(main())
