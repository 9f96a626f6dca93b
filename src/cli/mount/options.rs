//! The `-o` options of a mount. As in mount(8), the last of two conflicting options wins.
//!
//! One list mixes options for Cairn, flags for the kernel, and options that only mount(8) or
//! systemd reads. The last kind is ignored, so that a line of `/etc/fstab` works unchanged. Any
//! unknown option is an error.

use std::path::PathBuf;

use cairnfs_base::types::AccessTimes;
use cairnfs_base::types::error::{Result, usage};
use cairnfs_volume::config::RESTRICTIONS;
use cairnfs_volume::protocol::operations::status::cluster::ClusterRole;

/// Kernel mount flags, each paired with the option that clears it.
const KERNEL_FLAGS: [(&str, &str); 8] = [
    ("noatime", "atime"),
    ("nodiratime", "diratime"),
    ("nosuid", "suid"),
    ("nodev", "dev"),
    ("noexec", "exec"),
    ("nosymfollow", "symfollow"),
    ("sync", "async"),
    ("dirsync", "nodirsync"),
];

/// Options for mount(8) and systemd. mount(8) itself adds the flags that `user` implies.
const USERSPACE_OPTIONS: &str = "defaults auto noauto user nouser users nousers owner noowner group \
                          nogroup _netdev comment helper uhelper silent loud";
/// Options that name the default, or change nothing on FUSE.
const NO_OP_OPTIONS: &str = "relatime norelatime nostrictatime lazytime nolazytime mand nomand \
                              iversion noiversion default_permissions";
/// Options that mount(8) copies from /proc/mounts for a remount.
const MOUNT_TABLE_OPTIONS: &str = "user_id group_id seclabel";

/// Parsed `-o` options.
#[expect(clippy::struct_excessive_bools, reason = "each field is a mount option")]
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Options {
    /// The `KEY=VALUE` options that override the volume's policy for this mount.
    pub policy: Vec<String>,
    /// The flags that are passed on to the kernel, such as `nosuid`.
    pub kernel: Vec<String>,
    pub read_only: bool,
    pub remount: bool,
    /// Whether a missing volume may be created.
    pub create: bool,
    /// Whether to take the volume from another owner that is still running.
    pub take_over: bool,
    pub passthrough: bool,
    /// Whether `writes=forward` is set, with which every node of a cluster is writable.
    pub forwards_writes: bool,
    /// Whether to mount without joining the cluster that the volume remembers.
    pub no_cluster: bool,
    /// Whether the mount(8) helper only warns if the volume is missing.
    pub nofail: bool,
    /// Whether to omit the warning about files that the mount hides.
    pub nonempty: bool,
    /// Whether other users may access the mount. By default, they may if root mounts it.
    pub allow_other: Option<bool>,
    pub volume: Option<PathBuf>,
    /// The URL of a backend that another machine writes, and that this mount tracks read-only.
    pub follow: Option<String>,
    pub cluster: Option<String>,
    pub role: Option<ClusterRole>,
    /// The directory in which a cluster's node keeps its own copy of the volume.
    pub store: Option<PathBuf>,
}

/// Splits a list at the commas that are not between double quotes.
pub(crate) fn split(list: &str) -> impl Iterator<Item = &str> {
    let mut in_quotes = false;
    let is_separator = move |character: char| {
        in_quotes ^= character == '"';
        character == ',' && !in_quotes
    };
    list.split(is_separator).map(str::trim).filter(|word| !word.is_empty())
}

fn is_ignored(key: &str) -> bool {
    let mut ignored = [USERSPACE_OPTIONS, NO_OP_OPTIONS, MOUNT_TABLE_OPTIONS]
        .into_iter()
        .flat_map(str::split_whitespace);
    key.starts_with("x-") || key.starts_with("X-") || ignored.any(|option| option == key)
}

impl Options {
    pub fn parse(lists: &[String]) -> Result<Self> {
        let mut options = Self::default();
        for word in lists.iter().flat_map(|list| split(list)) {
            options.set(word).map_err(usage)?;
        }
        Ok(options)
    }

    /// Applies one option, or returns the reason it is not supported.
    pub fn set(&mut self, word: &str) -> Result<()> {
        // An open quote would hide the options after it, such as `ro`.
        if !word.matches('"').count().is_multiple_of(2) {
            return Err(usage(format!("the mount option `{word}` has an unclosed quote")));
        }

        let (key, value) = match word.split_once('=') {
            Some((key, value)) => (key, Some(value)),
            None => (word, None),
        };
        if self.set_kernel_flag(word) {
            return Ok(());
        }

        match (key, value) {
            ("level" | "wait_on" | "on_degraded" | "min" | "target" | "max", Some(_)) => {
                self.policy.push(word.to_owned());
            }
            ("volume", Some(dir)) => self.volume = Some(dir.into()),
            ("follow", Some(url)) => self.follow = Some(url.trim_matches('"').to_owned()),
            ("cluster", Some(url)) => self.cluster = Some(url.trim_matches('"').to_owned()),
            ("store", Some(dir)) => self.store = Some(dir.trim_matches('"').into()),
            ("role", Some(role)) => self.role = Some(role.parse().map_err(usage)?),
            ("writes", Some("forward")) => self.forwards_writes = true,
            ("no_cluster" | "no-cluster", None) => self.no_cluster = true,
            ("remount", None) => self.remount = true,
            ("create", None) => self.create = true,
            ("take_over", None) => self.take_over = true,
            ("nofail", None) => self.nofail = true,
            ("nonempty", None) => self.nonempty = true,
            ("ro", None) => self.read_only = true,
            ("rw", None) => self.read_only = false,
            ("allow_other", None) => self.allow_other = Some(true),
            ("passthrough", Some("unverified")) => self.passthrough = true,
            ("passthrough", _) => {
                return Err(usage(
                    "passthrough skips verification, so reads can return corrupt data until a \
                     scrub finds it; use passthrough=unverified to accept this",
                ));
            }
            ("strictatime", None) => {
                return Err(usage(
                    "`strictatime` is not supported: reads of cached pages do not reach the \
                     daemon; omit it to get relatime, or use noatime",
                ));
            }
            _ if is_ignored(key) => {}
            _ => {
                return Err(usage(format!(
                    "`{word}` is not a mount option; known: level=, wait_on=, on_degraded=, min=, target=, max=, volume=, follow=, cluster=, no_cluster, role=, store=, writes=forward, create, take_over, passthrough=unverified, ro, rw, allow_other, nofail, nonempty, noatime, nodiratime, nosuid, nodev, noexec, nosymfollow, sync, dirsync"
                )));
            }
        }

        Ok(())
    }

    /// Applies `word` if it sets or clears one of the [`KERNEL_FLAGS`], and returns whether it
    /// does. A flag takes no value: `suid=0` must not be read as `suid`.
    fn set_kernel_flag(&mut self, word: &str) -> bool {
        let Some((flag, opposite)) =
            KERNEL_FLAGS.iter().find(|(on, off)| word == *on || word == *off)
        else {
            return false;
        };

        self.kernel.retain(|earlier| earlier != flag && earlier != opposite);
        if word == *flag {
            self.kernel.push(word.to_owned());
        } else if RESTRICTIONS.contains(flag) {
            // An option such as `suid` is kept, so that it can lift a restriction (`nosuid`) that
            // the volume's settings would otherwise add.
            self.kernel.push((*opposite).to_owned());
        }
        true
    }

    /// Returns the access times that the mount updates, according to `noatime` and `nodiratime`.
    pub fn access_times(&self) -> AccessTimes {
        let has_flag = |word| self.kernel.iter().any(|flag| flag == word);
        match (has_flag("noatime"), has_flag("nodiratime")) {
            (true, _) => AccessTimes::None,
            (false, true) => AccessTimes::NotDirectories,
            (false, false) => AccessTimes::All,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(list: &str) -> Result<Options> {
        Options::parse(&[list.into()])
    }

    #[test]
    fn classifies_options_and_rejects_unknown() {
        let options = Options::parse(&[
            "defaults,_netdev,ro,noatime,level=ALL".into(),
            "x-systemd.automount".into(),
        ])
        .unwrap();
        assert_eq!(
            (options.read_only, options.kernel, options.policy),
            (true, vec!["noatime".to_owned()], vec!["level=ALL".to_owned()])
        );
        assert!(parse("strictatime").unwrap_err().to_string().contains("relatime"));
        assert!(parse("colour=red").unwrap_err().to_string().contains("wait_on="));
    }

    #[test]
    fn last_option_wins() {
        for (on, off) in KERNEL_FLAGS {
            assert_eq!(parse(&format!("{on},{off}")).unwrap(), parse(off).unwrap());
            assert!(!parse(off).unwrap().kernel.contains(&on.to_owned()));
            assert_eq!(parse(&format!("{on},{off},{on},{on}")).unwrap().kernel, [on]);
        }
    }

    #[test]
    fn flags_take_no_value() {
        let kernel_flags = KERNEL_FLAGS.into_iter().flat_map(|(on, off)| [on, off]);
        for flag in kernel_flags.chain(["ro", "rw", "nofail", "allow_other", "take_over"]) {
            assert!(parse(&format!("{flag}=0")).is_err(), "{flag}");
        }
    }

    #[test]
    fn quoted_commas_do_not_split() {
        assert_eq!(parse(r#"comment="a,ro",x-b="c,d",sync"#).unwrap(), parse("sync").unwrap());
        assert!(parse(r#"comment="a,ro"#).unwrap_err().to_string().contains("unclosed quote"));
    }
}
