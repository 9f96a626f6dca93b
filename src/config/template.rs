//! The commented `cairn.toml` that a new volume gets.

/// The initial content of `cairn.toml`, with every value at its default.
pub const TEMPLATE: &str = "\
# Cairn volume settings. Flags and CAIRN_<SECTION>_<KEY> variables override this file.
# Sizes: 4096, \"512MiB\", \"10GB\". The suffix of a key gives the unit of a duration.

[volume]
# Number of copies, and when a write is acknowledged. The local store counts as one copy.
# level: LOCAL_DURABILITY, SINGLE, QUORUM, ALL, TIERED, PROGRESSIVE; wait_on: close, fsync;
# on_degraded: queue, fail. See `cairn policy set --help` for the other parts.
policy = \"min=2,target=3,max=5,level=QUORUM,wait_on=close,on_degraded=queue\"

# Named policies for `cairn policy set NAME PATH`. Add them with `cairn policy define`.
# [policies]
# archive = \"min=3,target=3\"

[mount]
# Threads that read the kernel's requests.
threads = 4
# While one program sends back-to-back requests, a thread polls for this many microseconds
# after each reply. This lowers latency but uses more CPU. 0 disables polling.
poll_us = 60
# Total memory budget of the daemon: dirty data, caches and buffers. The sizes below and
# in [store] count towards it, so raising them requires a larger budget.
memory_bytes = \"512MiB\"
# Limit on dirty data in memory. Above it, files being written spill to disk.
dirty_bytes = \"64MiB\"
# Files up to this size stay in memory until they are committed.
memory_file_bytes = \"128KiB\"
# Number of threads that hash a large file.
hash_threads = 2

# How soon changes become durable if no program syncs them.
# [commit]
# interval_s = 5          # durable on the local disk, open files included
# replicate_open_s = 60   # a file that stays open is replicated this often

[store]
# With replica, the local store holds the first copy of everything. With cache, it holds up
# to cache_bytes and does not count as a copy; data not yet verified on backends is kept
# even above that limit. `cairn mount --local-role` also changes the role.
role = \"replica\"
cache_bytes = \"20GiB\"
# A pack is sealed at this size.
pack_bytes = \"64MiB\"
# Size of the metadata engine's cache.
engine_cache_bytes = \"64MiB\"
# Size of the cache for inner nodes of files and directories.
node_cache_bytes = \"32MiB\"
# Garbage collection reclaims the space of deleted and overwritten files at this interval,
# and sooner once collect_bytes have been released or the disk is nearly full.
collect_interval_s = 3600
collect_bytes = \"256MiB\"

[checkpoint]
# Write a delta at least this often while there are changes.
delta_interval_s = 30
# Write a new base after this long if there are changes.
base_interval_s = 300
# Write a new base when the deltas reach this total size.
base_bytes = \"64MiB\"
# Write a new base when there are this many deltas.
max_deltas = 256

[replication]
# If false, copies on an unreachable backend keep counting, and scrubbing and garbage
# collection on backends are off. Run `cairn heal`, `cairn pin verify` and `cairn gc`
# manually instead.
automatic = true
# Timeout for one backend call.
call_deadline_s = 30
# How long close or fsync waits for the policy's level.
level_deadline_s = 60
# Interval between probes of backend health and free space. A failed call triggers a probe
# immediately.
probe_interval_s = 300
# Interval between probes of an unreachable backend.
retry_interval_s = 5
# Once a backend has been unreachable this long, its copies stop counting and are replaced.
grace_s = 900
# Interval at which every pin is checked against its policy.
check_interval_s = 900
# A copy is trimmed or drained only if enough other copies were verified within this time.
proof_age_s = 86400
# Every local and remote copy is read back and verified at this interval and rate.
scrub_days = 30
scrub_bytes_per_second = \"64MiB\"
# Number of randomly chosen pins that are also verified at each location every day.
sample_contents = 64
# A deduplicated file relies on existing copies that were checked within this time.
# Older copies are audited before they count.
dedup_proof_s = 604800
# Interval between garbage collection scans of each backend (0: only by `cairn gc`).
# Unreferenced data is deleted no sooner than collect_grace_s after a scan finds it.
collect_interval_s = 86400
collect_grace_s = 86400

[events]
# Maximum age and size of the log that `cairn events` shows.
keep_days = 90
keep_bytes = \"256MiB\"
# Raise an alarm when a backend has been down, or pins below their min, for this long.
alarm_after_s = 60
# Raise an alarm when a location is this full.
full_percent = 90

[capacity]
# Raise an alarm when total file size or local store usage exceeds these values. Writes are
# not blocked. For a hard limit, set a quota (`cairn quota set MOUNT --size 1TB`), or `stop=`
# in a backend's URL (where `alarm=` defaults to 100 GB).
alarm_bytes = \"50GB\"
local_alarm_bytes = \"100GB\"
# Monthly cost ceiling. The cost covers all copies (the backends' price_gb_month=) and this
# month's downloads and requests (price_gb_out=, price_request=). Above the ceiling, an alarm
# is raised and cheaper backends take priority over other preferences. The copies that
# policies require are still made. Leave empty for no ceiling.
cost_ceiling = \"\"

[http]
# Address of the API and dashboard (`cairn open`), such as \"127.0.0.1:7182\". Empty disables them.
listen = \"\"
# Remote access requires a certificate chain and its key (PEM), and a token (`cairn token`).
cert = \"\"
key = \"\"
# Host names that browsers use for this machine. IP addresses and localhost are always accepted.
hosts = []
# Allow remote access without a certificate, for use behind a proxy that terminates TLS.
insecure = false
# Requests per second per client, with bursts of ten times as many. 0 disables the limit.
rate = 1000
# Public IPFS gateway for the dashboard's links to files stored on Kubo, a cluster or a
# pinning service.
gateway = \"https://dweb.link\"

[log]
# error, warn, info, debug, trace, or a filter as in RUST_LOG.
level = \"info\"
# text or json
format = \"text\"

# Hooks report alarms: below_min, corrupt, backend_down, capacity, cost. A command receives
# JSON on standard input, and a webhook receives a POST. Test them with `cairn hooks test`.
# [[hooks]]
# on = [\"below_min\", \"corrupt\", \"backend_down\"]
# command = [\"/usr/local/bin/tell-me\"]
# interval_s = 3600       # rate limit per kind and subject; the next run reports the count
# deadline_s = 30
# [[hooks]]
# on = [\"corrupt\"]
# webhook = \"https://example.org/alarm\"
# headers = { Authorization = \"file:/etc/cairn/token\" }      # or env:NAME

# Backends in addition to the local store. Add them with `cairn backend add URL`.
# [[backends]]
# id = \"disk-b\"
# url = \"file:///mnt/disk-b/cairn\"      # or ipfs://127.0.0.1:5001 for Kubo
";
