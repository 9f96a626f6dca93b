//! The arguments of `cairn mount`.

use std::path::PathBuf;

use clap::Args;

use super::local_store::Local;
use crate::cli::http::Http;

#[expect(clippy::struct_excessive_bools, reason = "each field is a command-line flag")]
#[derive(Debug, Default, Args)]
#[command(
    after_help = "Examples:\n  cairn mount ~/data --volume ~/volume --backend /mnt/b/cairn --backend /mnt/c/cairn\n  cairn mount ~/data -o level=LOCAL_DURABILITY,wait_on=fsync\n  mount -t cairn /srv/volume /srv/data -o noatime\n  /srv/volume /srv/data cairn defaults,_netdev 0 0     (an fstab entry)\n\nOptions for -o: level=, wait_on=, on_degraded=, min=, target=, max= (this mount only), volume=, passthrough=unverified (the kernel reads large files of snapshots and of ro mounts directly, without verification; requires root), ro, rw, allow_other, noatime, nodiratime, nosuid, nodev, noexec, nosymfollow, sync, dirsync, take_over, create (lets mount.cairn create a missing volume), nofail (mount.cairn succeeds if the volume is missing), nonempty (no warning about hidden files). Generic fstab options (defaults, auto, user, _netdev, x-*) are ignored."
)]
pub(crate) struct Mount {
    /// Directory to mount the volume on. The volume (--volume) is created if it does not exist.
    pub mountpoint: PathBuf,
    #[arg(from_global)]
    pub volume: Option<PathBuf>,
    /// Backend URL, as for `cairn init`; added to the volume if it is new.
    #[arg(long = "backend", value_name = "URL")]
    pub backends: Vec<String>,
    #[command(flatten)]
    pub local: Local,
    #[command(flatten)]
    pub http: Http,
    /// Stay in the foreground.
    #[arg(long, short = 'f')]
    pub foreground: bool,
    /// Mount read-only and write nothing to any backend.
    #[arg(long)]
    pub read_only: bool,
    /// Take ownership from a mount elsewhere, which then stops accepting writes.
    #[arg(long, conflicts_with = "read_only")]
    pub take_over: bool,
    /// Fail if the volume does not exist, unless -o create is given (used by mount.cairn).
    #[arg(long, hide = true)]
    pub must_exist: bool,
    /// Comma-separated mount options, as in fstab.
    #[arg(short = 'o', value_name = "OPTS")]
    pub options: Vec<String>,
    /// Print nothing on success, like mount(8).
    #[arg(long, short)]
    pub quiet: bool,
    /// Pipe to notify when the mount is ready (used between cairn's own processes).
    #[arg(long, hide = true)]
    pub ready: Option<PathBuf>,
}
