//! The process's file descriptor limit, and its division among subsystems.
//!
//! | subsystem | share of the limit |
//! |---|---|
//! | files being written (`store`) | 1/4, 16 to 4096 |
//! | segments and packs being read (`store`) | 1/8, 16 to 256 |
//! | tables of the metadata engine | 1/8, 16 to 128 |
//! | a write batch of a directory backend | 1/32, 16 to 128 |

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The smallest share that a subsystem can work with.
const MIN_SHARE: usize = 16;

/// Returns the descriptor limit divided by `part`, clamped to between 16 and `max_share`.
#[must_use]
pub fn descriptor_share(part: usize, max_share: usize) -> usize {
    let limit = getrlimit(Resource::Nofile).current;
    let limit = limit.map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(usize::MAX));
    (limit / part).clamp(MIN_SHARE, max_share)
}

/// Raises the soft limit to the hard limit. If that fails, the shares are smaller.
pub fn raise_descriptor_limit() {
    let limit = getrlimit(Resource::Nofile);
    if limit.current == limit.maximum {
        return;
    }
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::debug!(%error, "cannot raise the file descriptor limit");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptor_share_is_bounded() {
        assert_eq!(descriptor_share(usize::MAX, 100), MIN_SHARE);
        assert_eq!(descriptor_share(1, 20), 20);
    }
}
