//! The arguments of `cairn mount`.

use std::path::PathBuf;
use std::time::Duration;

use cairnfs_base::types::input::duration::parse_seconds;
use cairnfs_volume::protocol::operations::status::cluster::ClusterRole;
use clap::Args;

use super::local_store::Local;
use crate::cli::http::Http;

const SHARING: &str = "Several machines";

#[expect(clippy::struct_excessive_bools, reason = "each field is a command-line flag")]
#[derive(Debug, Default, Args)]
#[command(after_help = "\
        Examples:\n  \
        cairn mount ~/data --volume ~/volume --backend /mnt/b/cairn --backend /mnt/c/cairn\n  \
        cairn mount ~/data -o level=LOCAL_DURABILITY,wait_on=fsync\n  \
        cairn mount ~/data --volume ~/follower --follow s3://bucket/cairn\n  \
        cairn mount /srv/data --volume /srv/volume --store /mnt/disk/lab --cluster \
        'etcd+https://a,b,c/lab?ca=/etc/cairn/ca.pem&cert=/etc/cairn/node.pem&\
        key=/etc/cairn/node.key'\n  \
        mount -t cairn /srv/volume /srv/data -o noatime\n  \
        /srv/volume /srv/data cairn defaults,_netdev 0 0     (an fstab entry)\n\n\
        Options for -o: level=, wait_on=, on_degraded=, min=, target=, max= (this mount only), \
        volume=, passthrough=unverified (the kernel reads large files of snapshots and of ro \
        mounts directly, without verification; requires root), ro, rw, allow_other, noatime, \
        nodiratime, nosuid, nodev, noexec, nosymfollow, sync, dirsync, take_over, follow=, \
        cluster= (in double quotes if it has commas), no_cluster, role=, store=, writes=forward \
        (makes every node of a cluster writable), create (lets mount.cairn create a missing \
        volume), nofail (mount.cairn succeeds if the volume is missing), nonempty (no warning \
        about hidden files). Generic fstab options (defaults, auto, user, _netdev, x-*) are \
        ignored.")]
pub(crate) struct Mount {
    /// Directory to mount the volume on. The volume (--volume) is created if it does not exist.
    pub mountpoint: PathBuf,
    #[arg(from_global)]
    pub volume: Option<PathBuf>,
    /// Backend URL, as for `cairn init`; added to the volume if it is new. On a follower or a later
    /// node of a cluster, it supplies the credentials for one of the volume's backends.
    #[arg(long = "backend", value_name = "URL")]
    pub backends: Vec<String>,
    #[command(flatten)]
    pub local: Local,
    #[command(flatten)]
    pub http: Http,
    /// Mount only the volume that was last mounted on this directory, and fail if there is none.
    #[arg(long)]
    pub remembered: bool,
    /// Create the mountpoint if it does not exist.
    #[arg(long)]
    pub mkdir: bool,
    /// Stay in the foreground.
    #[arg(long, short = 'f')]
    pub foreground: bool,
    /// Mount read-only and write nothing to any backend.
    #[arg(long)]
    pub read_only: bool,
    /// Take ownership from a mount elsewhere, which then stops accepting writes.
    #[arg(long, conflicts_with = "read_only")]
    pub take_over: bool,
    /// Mount read-only, and keep showing the changes of the machine that writes to this backend.
    #[arg(long, value_name = "URL", help_heading = SHARING, conflicts_with_all = ["take_over", "cluster"])]
    pub follow: Option<String>,
    /// How often a follower reads the backend; without this, an idle one slows to 30s [default: 2s].
    #[arg(long, value_name = "DURATION", help_heading = SHARING, requires = "follow", value_parser = parse_seconds)]
    pub poll: Option<Duration>,
    /// The volume to follow, if the backend holds several.
    #[arg(long, value_name = "ID", help_heading = SHARING, requires = "follow")]
    pub volume_id: Option<String>,
    /// Join a cluster, in which one elected node writes: `etcd+https://HOST,HOST2/NAME`, with the
    /// certificates of `cairn cluster certs`, or etcd:// with --trust-network. The volume
    /// remembers it with the role, the store and writes=forward, so a mount without it rejoins.
    #[arg(long, value_name = "URL", help_heading = SHARING, conflicts_with = "read_only")]
    pub cluster: Option<String>,
    /// Mount alone instead of rejoining the volume's cluster. If that still has a leader, the changes
    /// made here become a conflict.
    #[arg(long, help_heading = SHARING, conflicts_with = "cluster")]
    pub no_cluster: bool,
    /// Role in the cluster: master (preferred as the leader), worker (can be elected) or leecher
    /// (only reads) [default: worker].
    #[arg(long, value_name = "ROLE", help_heading = SHARING)]
    pub role: Option<ClusterRole>,
    /// Keep a full copy of the volume in this directory, and serve it to the other nodes. With three
    /// such nodes, any one may fail.
    #[arg(long, value_name = "DIR", help_heading = SHARING)]
    pub store: Option<PathBuf>,
    /// Accept an etcd that anyone can use, and set `access.trust_network`. Every machine and account
    /// that reaches it can then read and change all files, and run programs here.
    #[arg(long, help_heading = SHARING)]
    pub trust_network: bool,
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
