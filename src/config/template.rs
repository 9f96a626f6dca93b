//! The commented `cairn.toml` that a new volume gets.

/// The initial content of `cairn.toml`, with every value at its default.
pub const TEMPLATE: &str = "\
# Cairn volume settings. Flags and CAIRN_<SECTION>_<KEY> variables go over this file.
# Sizes: 4096, \"512MiB\", \"10GB\". Times are in seconds or milliseconds as the name says.

[volume]
# Copies and what an acknowledgement waits for. The local store counts as one.
# level: LOCAL_DURABILITY, SINGLE, QUORUM, ALL, TIERED, PROGRESSIVE; wait_on: close, fsync;
# on_degraded: queue, fail; `cairn policy set --help` has the other parts.
policy = \"min=2,target=3,max=5,level=QUORUM,wait_on=close,on_degraded=queue\"

# Policies by name, for `cairn policy set NAME PATH`; `cairn policy define` writes them.
# [policies]
# archive = \"min=3,target=3\"

[mount]
# Threads that read the kernel's requests.
threads = 4
# While one program asks again and again, a thread stays awake for so many microseconds after
# each answer: faster, for more processor time. 0: never.
poll_us = 60
# Memory of the daemon in all: data being written, caches, buffers. The sizes below and
# in [store] are parts of it; larger ones need a larger budget.
memory_bytes = \"512MiB\"
# Dirty data in memory; above it files being written go to the disk.
dirty_bytes = \"64MiB\"
# Files up to this size stay in memory until they are committed.
memory_file_bytes = \"128KiB\"
# Threads that hash a large file.
hash_threads = 2

# How soon changes are safe when no program syncs them.
# [commit]
# interval_s = 5          # durable on the local disk, open files included
# replicate_open_s = 60   # a file that stays open is replicated this often

[store]
# replica: the local store is the first copy of everything. cache: it keeps up to
# cache_bytes of what backends have, and counts as no copy; what they are not proven to
# have stays beyond that. `cairn mount --local-role` changes it, too.
role = \"replica\"
cache_bytes = \"20GiB\"
# A pack is sealed at this size.
pack_bytes = \"64MiB\"
# Cache of the metadata engine.
engine_cache_bytes = \"64MiB\"
# Cache of inner nodes of files and directories.
node_cache_bytes = \"32MiB\"
# Bytes of removed and overwritten files are given back to the disk this often,
# and soon after this many were given up or when the disk is nearly full.
collect_interval_s = 3600
collect_bytes = \"256MiB\"

[checkpoint]
# A delta at least this often while there are changes.
delta_interval_s = 30
# A new base after this long with changes.
base_interval_s = 300
# A new base when the deltas have this many bytes.
base_bytes = \"64MiB\"
# A new base when there are this many deltas.
max_deltas = 256

[replication]
# false: copies that lie at a backend which is away count on, nothing is read back to find
# damage, and nothing is collected elsewhere, until `cairn heal`, `cairn pin verify` and
# `cairn gc` are asked for it.
automatic = true
# Deadline of one call of a backend.
call_deadline_s = 30
# How long a close or fsync waits for its level.
level_deadline_s = 60
# How often backends are asked whether they are well, and for their space. An error of
# any call is looked into at once.
probe_interval_s = 300
# How often backends that are away are asked whether they are back.
retry_interval_s = 5
# Copies at a backend that is away for longer than this do not count: others are made.
grace_s = 900
# Every content is compared with its policy this often.
check_interval_s = 900
# A copy is given up (trimmed, drained) only while enough others were proven within this.
proof_age_s = 86400
# Every copy, here and elsewhere, is read back and hashed this often, at this rate.
scrub_days = 30
scrub_bytes_per_second = \"64MiB\"
# Besides, so many contents of each place, chosen at random, are proven each day.
sample_contents = 64
# A file that is written with a content that is known already relies on copies that were
# looked at within this; older ones are audited before they count.
dedup_proof_s = 604800
# What nothing needs any more is looked for on each backend this often (0: only by
# `cairn gc`), and goes when it was found dead at least this long before.
collect_interval_s = 86400
collect_grace_s = 86400

[events]
# How long `cairn events` goes back, and how many bytes it may take.
keep_days = 90
keep_bytes = \"256MiB\"
# A backend that is down, or contents below their min, are an alarm after this long.
alarm_after_s = 60
# A place this full is an alarm.
full_percent = 90

[capacity]
# More bytes of files than this are an alarm, and so are more in the local store. Nothing
# stops: what must not be exceeded is a quota (`cairn quota set MOUNT --size 1TB`), and
# for a backend `stop=` in its URL (`alarm=` there: 100 GB).
alarm_bytes = \"50GB\"
local_alarm_bytes = \"100GB\"
# What a month may cost: all copies by the backends' price_gb_month=, and what was read and
# asked in the running month by price_gb_out= and price_request=; above it is an alarm, and
# cheaper backends come first, whatever else is wished. The policies' copies are made
# all the same. Empty: no ceiling.
cost_ceiling = \"\"

[http]
# The API and the dashboard (`cairn open`): an address such as \"127.0.0.1:7182\"; empty: off.
listen = \"\"
# Beyond this machine it takes certificates and their key (PEM), and a token (`cairn token`).
cert = \"\"
key = \"\"
# Names of this machine that browsers ask by; addresses and localhost are known.
hosts = []
# Without certificates beyond this machine: where something before it speaks TLS.
insecure = false
# Requests a second that one caller may make, ten times as many at once; 0: no limit.
rate = 1000
# Where everybody sees what lies in IPFS: the dashboard's links to files that are at a Kubo, a
# cluster or a pinning service.
gateway = \"https://dweb.link\"

[log]
# error, warn, info, debug, trace, or a filter as in RUST_LOG.
level = \"info\"
# text or json
format = \"text\"

# What is told of alarms: below_min, corrupt, backend_down, capacity, cost. A command gets
# JSON on its standard input; a webhook a POST. `cairn hooks test` tries them.
# [[hooks]]
# on = [\"below_min\", \"corrupt\", \"backend_down\"]
# command = [\"/usr/local/bin/tell-me\"]
# interval_s = 3600       # one of a kind and subject in this time; the next says how many
# deadline_s = 30
# [[hooks]]
# on = [\"corrupt\"]
# webhook = \"https://example.org/alarm\"
# headers = { Authorization = \"file:/etc/cairn/token\" }      # or env:NAME

# Backends besides the local store; `cairn backend add URL` writes them.
# [[backends]]
# id = \"disk-b\"
# url = \"file:///mnt/disk-b/cairn\"      # or ipfs://127.0.0.1:5001, a Kubo
";
