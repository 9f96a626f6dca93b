//! The mount flags that keep the files of a filesystem from granting rights: `nosuid`, `nodev` and
//! `noexec`.

use std::io;
use std::path::Path;

use rustix::fs::StatVfsMountFlags;

/// Each flag, the option that lifts it, and its bit.
const FLAGS: [(&str, &str, StatVfsMountFlags); 3] = [
    ("nosuid", "suid", StatVfsMountFlags::NOSUID),
    ("nodev", "dev", StatVfsMountFlags::NODEV),
    ("noexec", "exec", StatVfsMountFlags::NOEXEC),
];

/// Returns the restrictions of the filesystem that contains `path`.
pub(crate) fn restrictions_of(path: &Path) -> io::Result<Vec<&'static str>> {
    let mount_flags = rustix::fs::statvfs(path)?.f_flag;
    Ok(FLAGS
        .iter()
        .filter(|(.., bit)| mount_flags.contains(*bit))
        .map(|(flag, ..)| *flag)
        .collect())
}

/// Returns the kernel's options: the user's, and each of `kept` that the user has not lifted.
pub(crate) fn with_restrictions(options: &[String], kept: &[&str]) -> Vec<String> {
    let has = |word: &str| options.iter().any(|option| option == word);
    let mut merged = options.to_vec();
    for (flag, opposite, _) in FLAGS {
        merged.retain(|option| option != opposite);
        if kept.contains(&flag) && !has(flag) && !has(opposite) {
            merged.push(flag.to_owned());
        }
    }
    merged
}
