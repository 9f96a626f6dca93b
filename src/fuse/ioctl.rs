//! The ioctls behind chattr(1) and lsattr(1).
//!
//! The kernel has two pairs of them, and reads the old flags with `FS_IOC_FSGETXATTR` to decide
//! whether a change needs `CAP_LINUX_IMMUTABLE`. Both pairs must therefore agree.

use crate::metadata::InodeFlags;

/// `FS_XFLAG_IMMUTABLE` and `FS_XFLAG_APPEND` are one bit below the `FS_*_FL` of the same names.
const XFLAG_SHIFT: u32 = 1;
/// The size of `struct fsxattr`, which begins with the flags.
const FSXATTR_BYTES: usize = 28;

/// A supported ioctl.
pub(super) enum Ioctl {
    GetFlags { shift: u32, bytes: usize },
    SetFlags(InodeFlags),
}

impl Ioctl {
    pub fn decode(command: u32, input: &[u8], output_bytes: u32) -> Result<Self, fuser::Errno> {
        let bytes = FSXATTR_BYTES.min(output_bytes as usize);
        // The other two bytes, direction and size, depend on the architecture.
        let [_, _, group, number] = command.to_be_bytes();
        match (group, number, input.split_first_chunk()) {
            (b'f', 1, None) => Ok(Self::GetFlags { shift: 0, bytes }),
            (b'X', 31, None) => Ok(Self::GetFlags { shift: XFLAG_SHIFT, bytes }),
            (b'f', 2, Some((bits, _))) => Self::setting(u32::from_ne_bytes(*bits)),
            (b'X', 32, Some((bits, rest))) if rest.iter().all(|byte| *byte == 0) => {
                Self::setting(u32::from_ne_bytes(*bits) << XFLAG_SHIFT)
            }
            // A project or an extent size.
            (b'X', 32, _) => Err(fuser::Errno::EOPNOTSUPP),
            _ => Err(fuser::Errno::ENOTTY),
        }
    }

    fn setting(bits: u32) -> Result<Self, fuser::Errno> {
        let flags = InodeFlags::from_bits(bits);
        if flags.bits() == bits { Ok(Self::SetFlags(flags)) } else { Err(fuser::Errno::EOPNOTSUPP) }
    }
}
