//! Asks the kernel whether a file has a writer, by requesting a read lease (`fcntl(2)`).
//!
//! Unlike a scan of `/proc`, this covers every user, container, hard link and memory mapping.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

/// From `asm-generic/fcntl.h`.
const F_SETSIG: libc::c_int = 10;
/// The magic numbers of NFS, CIFS and SMB2, which refuse a lease unless the server has granted one.
const NETWORK_FILESYSTEMS: [i128; 3] = [0x6969, 0xff53_4d42, 0xfe53_4d42];

#[expect(unsafe_code, reason = "neither rustix nor nix wraps leases")]
fn fcntl(file: &File, command: libc::c_int, argument: libc::c_int) -> io::Result<()> {
    // SAFETY: this file's commands take an integer, and the descriptor is open while it is borrowed.
    let result = unsafe { libc::fcntl(file.as_raw_fd(), command, argument) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Returns whether any process has `file` open or mapped for writing, or `None` if the file belongs
/// to another user or its filesystem has no leases. `file` must be open read-only.
pub fn has_writer(file: &File) -> io::Result<Option<bool>> {
    // An open during the lease signals its holder. SIGIO would end the process; SIGURG is ignored.
    fcntl(file, F_SETSIG, libc::SIGURG)?;
    // The kernel grants a read lease only if nobody has the file open for writing.
    match fcntl(file, libc::F_SETLEASE, libc::F_RDLCK) {
        Ok(()) => fcntl(file, libc::F_SETLEASE, libc::F_UNLCK).map(|()| Some(false)),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            let filesystem = i128::from(rustix::fs::fstatfs(file)?.f_type);
            Ok((!NETWORK_FILESYSTEMS.contains(&filesystem)).then_some(true))
        }
        Err(_) => Ok(None),
    }
}
