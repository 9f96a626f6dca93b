//! The ioctls behind chattr(1) and lsattr(1).
//!
//! The kernel has two pairs of them, and reads the old flags with `FS_IOC_FSGETXATTR` to decide
//! whether a change needs `CAP_LINUX_IMMUTABLE`. Both pairs must therefore agree.
//!
//! The kernel makes that check only for their exact numbers, and passes any other number on
//! unchecked. So a number that differs in its size or direction must not be accepted.

use std::ffi::c_long;

use cairnfs_metadata::InodeFlags;
use rustix::ioctl::{Opcode, opcode};

/// `FS_XFLAG_IMMUTABLE` and `FS_XFLAG_APPEND` are one bit below the `FS_*_FL` of the same names.
const XFLAG_SHIFT: u32 = 1;
/// The size of `struct fsxattr`, which begins with the flags.
const FSXATTR_BYTES: usize = 28;

const GET_FLAGS: Opcode = opcode::read::<c_long>(b'f', 1);
const SET_FLAGS: Opcode = opcode::write::<c_long>(b'f', 2);
const GET_FSXATTR: Opcode = opcode::read::<[u8; FSXATTR_BYTES]>(b'X', 31);
const SET_FSXATTR: Opcode = opcode::write::<[u8; FSXATTR_BYTES]>(b'X', 32);

/// A supported ioctl.
pub(super) enum Ioctl {
    /// Reads the flags. The reply is `bytes` long, and has the flags shifted right by `shift`.
    GetFlags {
        shift: u32,
        bytes: usize,
    },
    SetFlags(InodeFlags),
}

impl Ioctl {
    /// Decodes a request. Fails with `ENOTTY` for an unknown command, and with `EOPNOTSUPP` for a
    /// setting that is not supported.
    pub fn decode(command: u32, input: &[u8], output_bytes: u32) -> Result<Self, fuser::Errno> {
        let bytes = FSXATTR_BYTES.min(output_bytes as usize);
        match (command, input.split_first_chunk()) {
            (GET_FLAGS, None) => Ok(Self::GetFlags { shift: 0, bytes }),
            (GET_FSXATTR, None) => Ok(Self::GetFlags { shift: XFLAG_SHIFT, bytes }),
            (SET_FLAGS, Some((bits, _))) => Self::decode_set_flags(u32::from_ne_bytes(*bits)),
            (SET_FSXATTR, Some((bits, rest))) if rest.iter().all(|byte| *byte == 0) => {
                Self::decode_set_flags(u32::from_ne_bytes(*bits) << XFLAG_SHIFT)
            }
            // The request also sets a project ID or an extent size, which are not supported.
            (SET_FSXATTR, _) => Err(fuser::Errno::EOPNOTSUPP),
            _ => Err(fuser::Errno::ENOTTY),
        }
    }

    fn decode_set_flags(bits: u32) -> Result<Self, fuser::Errno> {
        let flags = InodeFlags::from_bits(bits);
        if flags.bits() == bits { Ok(Self::SetFlags(flags)) } else { Err(fuser::Errno::EOPNOTSUPP) }
    }
}
