//! Port allocation for servers that cannot bind an ephemeral port themselves.

use std::net::TcpListener;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::atomic::{AtomicU32, Ordering};

/// The range is below the kernel's ephemeral ports (32768 and above;
/// `net.ipv4.ip_local_port_range`), which another test could be assigned before the server binds.
/// It is above 13333, on which `MinIO` refuses to start: that is its console's port, even when the
/// console is off.
const FIRST: u32 = 14_000;
const COUNT: u32 = 18_000;

static PORTS_TRIED: AtomicU32 = AtomicU32::new(0);

/// Returns an unused port and reserves it against other tests until this process exits.
pub fn free_port() -> u16 {
    for _ in 0..COUNT {
        // Start each process at a different offset to reduce collisions.
        let begin = std::process::id().wrapping_mul(7919);
        let number = begin.wrapping_add(PORTS_TRIED.fetch_add(1, Ordering::Relaxed)) % COUNT;
        let port = u16::try_from(FIRST + number).unwrap();
        // An abstract socket is a lock that the kernel releases when the process ends.
        let name = SocketAddr::from_abstract_name(format!("cairn-test-port-{port}")).unwrap();
        if let Ok(lock) = UnixDatagram::bind_addr(&name)
            && TcpListener::bind(("127.0.0.1", port)).is_ok()
        {
            std::mem::forget(lock);
            return port;
        }
    }
    panic!("no port of {COUNT} is free");
}
