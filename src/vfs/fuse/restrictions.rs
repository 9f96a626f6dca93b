//! The mount flags that keep the files of a filesystem from granting rights: `nosuid`, `nodev` and
//! `noexec`.

use std::io;
use std::path::Path;

use rustix::fs::StatVfsMountFlags;

/// A mount flag that restricts what the files of a filesystem can do.
struct Restriction {
    option: &'static str,
    /// The option that lifts the restriction.
    opposite: &'static str,
    bit: StatVfsMountFlags,
}

const RESTRICTIONS: [Restriction; 3] = [
    Restriction { option: "nosuid", opposite: "suid", bit: StatVfsMountFlags::NOSUID },
    Restriction { option: "nodev", opposite: "dev", bit: StatVfsMountFlags::NODEV },
    Restriction { option: "noexec", opposite: "exec", bit: StatVfsMountFlags::NOEXEC },
];

/// Returns the restrictions of the filesystem that contains `path`.
pub fn restrictions_of(path: &Path) -> io::Result<Vec<&'static str>> {
    let mount_flags = rustix::fs::statvfs(path)?.f_flag;
    let in_effect = RESTRICTIONS.iter().filter(|restriction| mount_flags.contains(restriction.bit));
    Ok(in_effect.map(|restriction| restriction.option).collect())
}

/// Returns the mount options for the kernel: the user's `options`, plus each restriction in
/// `defaults` that the user has not lifted. The lifting options, such as `suid`, are removed.
pub fn with_restrictions(options: &[String], defaults: &[&str]) -> Vec<String> {
    let has = |word: &str| options.iter().any(|option| option == word);
    let mut merged = options.to_vec();
    for Restriction { option: flag, opposite, .. } in RESTRICTIONS {
        merged.retain(|option| option != opposite);
        if defaults.contains(&flag) && !has(flag) && !has(opposite) {
            merged.push(flag.to_owned());
        }
    }
    merged
}
