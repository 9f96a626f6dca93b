//! Determines whether a TCP connection belongs to the user who runs the server, or to root.
//!
//! TCP has no `SO_PEERCRED`. For a local connection, `sock_diag(7)` reports the owner of the peer's
//! socket.

use std::future::{Ready, ready};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Once;

use axum::Extension;
use axum::extract::Request;
use axum::middleware::AddExtension;
use axum_server::accept::Accept;
use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};
use tokio::net::TcpStream;
use tower::Layer as _;

/// Headers that identify the peer as a proxy acting for another client.
const PROXY_HEADERS: [&str; 4] = ["forwarded", "x-forwarded-for", "x-real-ip", "via"];

// Constants from the Linux headers, under their C names.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const IPPROTO_TCP: u8 = 6;
const TCP_LISTEN: u8 = 10;
/// Combined size of `nlmsghdr` and `inet_diag_req_v2`.
const REQUEST_LEN: u32 = 72;
/// Field offsets in a response, which is an `nlmsghdr` followed by an `inet_diag_msg` or an error.
const TYPE_OFFSET: usize = 4;
const ERROR_OFFSET: usize = 16;
const STATE_OFFSET: usize = 17;
const UID_OFFSET: usize = 80;
const INODE_OFFSET: usize = 84;

/// The identity of a connection's client.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Peer {
    /// Whether the client runs on this machine, as the server's own user or as root.
    is_owner: bool,
}

/// Returns whether the server's own user or root sent this request directly, without a proxy.
pub(crate) fn is_from_owner(request: &Request) -> bool {
    request.extensions().get::<Peer>().is_some_and(|peer| peer.is_owner)
        && !PROXY_HEADERS.iter().any(|name| request.headers().contains_key(*name))
}

/// Attaches a [`Peer`] to the requests of each connection, and sets `TCP_NODELAY`.
#[derive(Clone, Copy)]
pub(crate) struct PeerAcceptor;

impl<S> Accept<TcpStream, S> for PeerAcceptor {
    type Stream = TcpStream;
    type Service = AddExtension<S, Peer>;
    type Future = Ready<io::Result<(TcpStream, Self::Service)>>;

    fn accept(&self, stream: TcpStream, service: S) -> Self::Future {
        let peer = stream.set_nodelay(true).and_then(|()| identify_peer(&stream));
        ready(peer.map(|peer| (stream, Extension(peer).layer(service))))
    }
}

/// Identifies the client of a connection. If the lookup fails, the client counts as another user,
/// and only the first such failure is logged.
fn identify_peer(stream: &TcpStream) -> io::Result<Peer> {
    static REPORTED: Once = Once::new();
    let uid = socket_owner(stream.peer_addr()?, stream.local_addr()?).unwrap_or_else(|error| {
        REPORTED.call_once(|| {
            tracing::warn!(%error, "sock_diag is unavailable; local clients count as other users");
        });
        None
    });
    let own_uid = rustix::process::geteuid().as_raw();
    Ok(Peer { is_owner: uid.is_some_and(|uid| uid == own_uid || uid == 0) })
}

/// Returns the uid that owns the open local socket connected from `source` to `destination`.
fn socket_owner(source: SocketAddr, destination: SocketAddr) -> io::Result<Option<u32>> {
    let source_ip = source.ip().to_canonical();
    let destination_ip = destination.ip().to_canonical();
    let is_local = source_ip.is_loopback() || source_ip == destination_ip;
    if !is_local {
        return Ok(None);
    }

    let request = encode_request(
        SocketAddr::new(source_ip, source.port()),
        SocketAddr::new(destination_ip, destination.port()),
    );
    let kind = SocketType::DGRAM;
    let protocol = Some(netlink::SOCK_DIAG);
    let socket =
        rustix::net::socket_with(AddressFamily::NETLINK, kind, SocketFlags::CLOEXEC, protocol)?;
    // The kernel queues its response before `send` returns.
    rustix::net::send(&socket, &request, SendFlags::DONTWAIT)?;
    let mut response = [0u8; 256];
    rustix::net::recv(&socket, &mut response, RecvFlags::DONTWAIT)?;
    parse_owner(&response)
}

/// Encodes a `sock_diag` request for the TCP socket that has exactly these endpoints.
fn encode_request(source: SocketAddr, destination: SocketAddr) -> Vec<u8> {
    let family = if source.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let mut request = Vec::new();
    request.extend(REQUEST_LEN.to_ne_bytes());
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend(NLM_F_REQUEST.to_ne_bytes());
    request.extend([0; 8]); // sequence number, port id
    request.extend([family.as_raw() as u8, IPPROTO_TCP, 0, 0]); // no extensions, padding
    request.extend([0xff; 4]); // any state
    request.extend(source.port().to_be_bytes());
    request.extend(destination.port().to_be_bytes());

    for address in [source.ip(), destination.ip()] {
        match address {
            IpAddr::V4(address) => request.extend(address.octets().into_iter().chain([0; 12])),
            IpAddr::V6(address) => request.extend(address.octets()),
        }
    }
    request.extend([0; 4]); // any interface
    request.extend([0xff; 8]); // no cookie
    request
}

/// Returns the uid in a `sock_diag` response, or `None` if the socket is no longer open.
fn parse_owner(response: &[u8]) -> io::Result<Option<u32>> {
    let word_at = |offset: usize| std::array::from_fn(|index| response[offset + index]);
    if response[TYPE_OFFSET..TYPE_OFFSET + 2] != SOCK_DIAG_BY_FAMILY.to_ne_bytes() {
        // A response of any other type is an error message with a negated errno.
        let error = io::Error::from_raw_os_error(-i32::from_ne_bytes(word_at(ERROR_OFFSET)));
        let is_gone = Errno::from_io_error(&error) == Some(Errno::NOENT);
        return if is_gone { Ok(None) } else { Err(error) };
    }
    // A socket that its process has closed has no inode, and may be reported as root's. Without
    // an exact match the kernel reports a listener on the source port.
    let is_open =
        u32::from_ne_bytes(word_at(INODE_OFFSET)) != 0 && response[STATE_OFFSET] != TCP_LISTEN;
    Ok(is_open.then(|| u32::from_ne_bytes(word_at(UID_OFFSET))))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn only_an_open_connection_has_an_owner() {
        let own_uid = rustix::process::geteuid().as_raw();
        for address in ["127.0.0.1:0", "[::1]:0"] {
            // IPv6 may be disabled.
            let Ok(listener) = TcpListener::bind(address) else { continue };
            let server = listener.local_addr().unwrap();
            let client = TcpStream::connect(server).unwrap();
            let (_accepted, source) = listener.accept().unwrap();
            assert_eq!(socket_owner(source, server).unwrap(), Some(own_uid));

            let unconnected = SocketAddr::new(server.ip(), 1);
            assert_eq!(
                socket_owner(server, unconnected).unwrap(),
                None,
                "a listening socket has no owner"
            );
            drop(client);

            // A child that another test is starting may hold the descriptor for a moment.
            assert!((0..1_000_000).any(|_| socket_owner(source, server).unwrap().is_none()));
        }
    }
}
