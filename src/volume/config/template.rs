//! The commented `cairn.toml` that a new volume gets.

/// The initial content of `cairn.toml`, with every value at its default.
pub const TEMPLATE: &str = "\
# Cairn volume settings. Flags and CAIRN_<SECTION>_<KEY> variables override this file.
# Sizes: 4096, \"512MiB\", \"1.5TB\". Durations: \"90s\", \"15m\", \"7d\", or a bare number in the
# unit that the key ends in (_s is seconds). `cairn config show` lists the effective values.

[volume]
# Number of copies, and what an acknowledgement waits for. The local store counts as one copy.
# level: LOCAL_DURABILITY, SINGLE, QUORUM, ALL, TIERED, PROGRESSIVE; wait_on: close, fsync;
# on_degraded: queue, fail. See `cairn policy set --help` for the other fields.
policy = \"min=2,target=3,max=5,level=QUORUM,wait_on=close,on_degraded=queue\"

# Named policies for `cairn policy set NAME PATH`. Add them with `cairn policy define`.
# [policies]
# archive = \"min=3,target=3\"

[mount]
# Threads that read the kernel's requests.
threads = 4
# While one program sends requests back to back, a thread busy-polls for this many microseconds
# after each reply. This lowers latency and uses more CPU. 0 disables it.
poll_us = 60
# Total memory budget of the daemon: dirty data, caches and buffers. The sizes below and in
# [store] count against it, so raise it if you raise them.
memory_bytes = \"512MiB\"
# Limit on dirty data in memory. Above it, files being written spill to disk.
dirty_bytes = \"64MiB\"
# Files up to this size stay in memory until they are committed.
memory_file_bytes = \"128KiB\"
# Threads that hash a large file.
hash_threads = 2

# How soon changes become durable when no program calls fsync.
# [commit]
# interval_s = 5          # durable on the local disk, open files included
# replicate_open_s = 60   # a file that stays open is replicated this often

[store]
# replica: the local store holds the first copy of everything.
# cache: it keeps up to cache_bytes of the backends' data and does not count as a copy. Data
# not yet verified on the backends is kept even above that limit.
# `cairn mount --local-role` also changes the role.
role = \"replica\"
cache_bytes = \"20GiB\"
# A pack is sealed at this size.
pack_bytes = \"64MiB\"
# Memory for the metadata engine's block cache.
engine_cache_bytes = \"64MiB\"
# Memory for cached DAG nodes and small blocks.
node_cache_bytes = \"32MiB\"
# Garbage collection reclaims the space of deleted and overwritten files at this interval, soon
# after collect_bytes of garbage accumulate, and when the disk is nearly full.
collect_interval_s = 3600
collect_bytes = \"256MiB\"

[checkpoint]
# A checkpoint is a copy of the metadata: a full base, followed by deltas with the changes.
# Write a delta at least this often while files change.
delta_interval_s = 30
# Write a new base after this long, once the deltas have half of its size.
base_interval_s = 300
# Write a new base when the deltas reach this total size.
base_bytes = \"64MiB\"
# Write a new base when there are this many deltas.
max_deltas = 256

[replication]
# If false, copies on an unreachable backend keep counting, nothing is scrubbed, and no garbage
# is collected on backends until you run `cairn heal`, `cairn pin verify` and `cairn gc`.
automatic = true
# Timeout for one backend call.
call_deadline_s = 30
# How long close or fsync waits while no upload that it needs makes progress.
level_deadline_s = 60
# Interval between health and free-space probes of each backend. A failed call triggers a
# probe immediately.
probe_interval_s = 300
# Interval between probes of an unreachable backend.
retry_interval_s = 5
# After a backend is unreachable for this long, its copies stop counting and are replaced.
grace_s = 900
# Interval between checks of every file against its policy.
check_interval_s = 900
# A copy is released (trimmed or drained) only if enough others were verified this recently.
proof_age_s = 86400
# Every local and remote copy is read back and hashed at this interval and rate.
scrub_days = 30
scrub_bytes_per_second = \"64MiB\"
# In addition, this many randomly chosen files are verified in each location every day.
sample_contents = 64
# A new file that duplicates stored content reuses copies that were checked this recently.
# Older copies are audited before they count.
dedup_proof_s = 604800
# Interval between garbage collections on each backend (0: only with `cairn gc`). Data is
# deleted once it has been known to be unreferenced for collect_grace_s.
collect_interval_s = 86400
collect_grace_s = 86400

[events]
# Retention period and size limit of the log that `cairn events` shows.
keep_days = 90
keep_bytes = \"256MiB\"
# Raise an alarm when a backend is down, or files have fewer copies than min, for this long.
alarm_after_s = 60
# Raise an alarm when a backend or the local store is this full.
full_percent = 90

[capacity]
# Raise an alarm when the total size of files, or of the local store, exceeds these values.
# Alarms do not block writes. For a hard limit, use a quota (`cairn quota set MOUNT --size 1TB`)
# or `stop=` in a backend's URL. A backend's own threshold is `alarm=` (default 100 GB).
alarm_bytes = \"50GB\"
local_alarm_bytes = \"100GB\"
# Monthly cost limit. The cost is storage (each backend's price_gb_month=) plus this month's
# downloads and requests (price_gb_out= and price_request=). Above the limit, an alarm is raised
# and cheaper backends take priority over other placement preferences. Copies that policies
# require are still made. Empty means no limit.
cost_ceiling = \"\"

[http]
# Address of the API and dashboard (`cairn open`), such as \"127.0.0.1:7182\". Empty disables them.
listen = \"\"
# Remote access needs a certificate chain and its key (PEM), and a token (`cairn token`).
cert = \"\"
key = \"\"
# Host names that browsers use for this machine. IP addresses and localhost are always accepted.
hosts = []
# Allow remote access without a certificate, for use behind a proxy that terminates TLS.
insecure = false
# Requests per second for each client, with bursts of ten times as many. 0 disables the limit.
rate = 1000
# Public IPFS gateway for the dashboard's links to files on Kubo, a cluster or a pinning service.
gateway = \"https://dweb.link\"

[log]
# Log level: error, warn, info, debug, trace, off, or a filter as in RUST_LOG.
level = \"info\"
# Format of log lines: text or json.
format = \"text\"

# Alarm hooks. The alarms are below_min, corrupt, backend_down, capacity and cost. A command gets
# JSON on standard input, a webhook gets a POST, and `smtp` sends e-mail. Add them with
# `cairn hooks add`.
# [[hooks]]
# on = [\"below_min\", \"corrupt\", \"backend_down\"]
# command = [\"/usr/local/bin/send-alert\"]
# interval_s = 3600       # rate limit per alarm and subject; the next alert has the count
# deadline_s = 30
# [[hooks]]
# on = [\"corrupt\"]
# webhook = \"https://example.org/alarm\"
# headers = { Authorization = \"file:/etc/cairn/token\" }      # or env:NAME
# [[hooks]]
# on = [\"below_min\", \"corrupt\", \"backend_down\"]
# smtp = \"smtp://mail.example.org:587\"      # STARTTLS; smtps:// for implicit TLS
# from = \"cairn@example.org\"
# to = [\"me@example.org\"]
# user = \"cairn@example.org\"
# password = \"file:/etc/cairn/smtp-password\"      # or env:NAME

# Scheduled snapshots, backups, verifications and drills. Add them with `cairn schedule add`.
# [[schedules]]
# name = \"nightly\"
# task = \"backup\"
# every = \"1d\"
# at = \"02:30\"
# target = \"/mnt/usb/backups\"
# keep_daily = 7
# keep_monthly = 12

# Backends other than the local store. Add them with `cairn backend add URL`.
# [[backends]]
# id = \"disk-b\"
# url = \"file:///mnt/disk-b/cairn\"      # or ipfs://127.0.0.1:5001?public=1 for Kubo
";
