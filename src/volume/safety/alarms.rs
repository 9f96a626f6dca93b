//! Raises an alarm for each condition that needs one, and says what to do about any alarm.
//!
//! An alarm is identified by a kind and a subject. There are few kinds, because hooks select alarms
//! by them, so the subject carries the detail: the name of a condition, a backend's id, or a name
//! with a prefix such as `schedule:`. The title and the advice are both derived from that pair.
//!
//! A *notice* is a problem that a backend reports about itself. Only urgent ones raise an alarm.

use std::time::Duration;

use cairnfs_backends::{Topic, Withheld};
use cairnfs_base::types::{BackendId, Suggestion};
use cairnfs_replication::{Alarm, AlarmKind, Events, Registry, WHOLE_POINT_ALARM};

use super::facts::SafetyFacts;
use super::verdict::{conditions, is_due_to_unplugged_disks, is_writer};
use crate::protocol::operations::status::safety::ConditionKind;
use crate::schedule_log::{ALARM_PREFIX, NODE_SEPARATOR};

/// The alarm that a condition raises.
struct ConditionAlarm {
    condition: ConditionKind,
    kind: AlarmKind,
    /// Whether the condition must last for `alarm_after_s` first.
    is_delayed: bool,
    advice: &'static str,
}

/// The conditions that raise an alarm.
///
/// They use the existing alarm kinds, so hooks that are already configured receive them.
const ALARMS: [ConditionAlarm; 6] = [
    ConditionAlarm {
        condition: ConditionKind::MetadataDamaged,
        kind: AlarmKind::Corrupt,
        is_delayed: false,
        advice: "unmount the volume, and run `cairn fsck --repair --volume DIR`",
    },
    ConditionAlarm {
        condition: ConditionKind::Fenced,
        kind: AlarmKind::BelowMin,
        is_delayed: false,
        advice: "run `cairn umount`; unsent data stays in the volume folder, and the next mount \
                 fast-forwards or reports a conflict",
    },
    ConditionAlarm {
        condition: ConditionKind::Conflict,
        kind: AlarmKind::Corrupt,
        is_delayed: false,
        advice: "compare the two sides with `cairn conflict show`, then run \
                 `cairn conflict resolve --keep SIDE` (mine or theirs)",
    },
    ConditionAlarm {
        condition: ConditionKind::UnreadableFiles,
        kind: AlarmKind::Corrupt,
        is_delayed: true,
        advice: "attach the backends that have them; `cairn pin ls --state below_min` lists the \
                 files",
    },
    ConditionAlarm {
        condition: ConditionKind::CheckpointNotReplicated,
        kind: AlarmKind::BelowMin,
        is_delayed: true,
        advice: "bring a backend back, or add one on another disk (`cairn backend add URL`)",
    },
    ConditionAlarm {
        condition: ConditionKind::RecoveryCheckFailed,
        kind: AlarmKind::Corrupt,
        is_delayed: true,
        advice: "fix the cause, then run `cairn heal`; or replace the backend \
                 (`cairn backend replace ID URL`)",
    },
];

/// The prefix of the subject of the alarm for a backup target whose locks were not renewed.
pub const BACKUP_LOCK_ALARM: &str = "backup_lock/";

/// The prefix of the subject of the alarm for a withheld backend, before its id.
const WITHHELD_ALARM: &str = "public:";

/// The subjects of a cluster's alarms.
const NO_LEADER: &str = "no_leader";
const NO_SUCCESSOR: &str = "no_successor";

pub const MASS_CHANGE_TITLE: &str = "Many files were changed at once";

/// Returns a title for an alarm that names no file. The kind alone would not do, because several
/// conditions share one.
pub fn alarm_title(kind: &str, subject: &str) -> String {
    if let Some(name) = subject.strip_prefix(ALARM_PREFIX) {
        return match name.split_once(NODE_SEPARATOR) {
            Some((name, node)) => format!("Schedule \"{name}\" of node \"{node}\" is overdue"),
            None => format!("Schedule \"{name}\" needs attention"),
        };
    }

    if let Some(id) = subject.strip_prefix(WITHHELD_ALARM) {
        return format!("Backend \"{id}\" would publish files");
    }

    let title = match (kind, subject) {
        ("backend_down", id) => return format!("Backend \"{id}\" is unreachable"),
        _ if subject.starts_with(cairnfs_replication::MASS_CHANGE) => MASS_CHANGE_TITLE,
        _ if subject.starts_with(BACKUP_LOCK_ALARM) => "The locks of a backup were not renewed",
        _ if subject.ends_with(WHOLE_POINT_ALARM) => "A backend cannot catch up",
        // The subject is `ID/TOPIC`, for an urgent notice of a backend.
        _ if subject.contains('/') => "A backend needs attention",
        ("capacity", "volume") => "The volume has reached its size threshold",
        ("capacity", "cache") => "The cache is over its limit",
        ("capacity", id) => return format!("High space usage on \"{id}\""),
        ("cost", _) => "Costs are above the ceiling",
        ("below_min", "volume") => "Files have too few copies",
        (_, "fenced") => "This mount no longer owns the volume",
        (_, "conflict") => "Two machines changed this volume",
        (_, NO_LEADER) => "No leader",
        (_, NO_SUCCESSOR) => "A failover would fail",
        (_, "metadata_damaged") => "The local metadata is damaged",
        (_, "unreadable_files") => "Some files cannot be read",
        (_, "checkpoint_not_replicated") => "No reachable backend is up to date",
        (_, "recovery_check_failed") => "A recovery check failed",
        // The subject is a CID.
        ("corrupt", _) => "A file is damaged",
        _ => return format!("{kind} {subject}"),
    };
    title.to_owned()
}

/// Returns the recommended action for an alarm.
pub fn advice(alarm: &Alarm) -> String {
    if alarm.kind == AlarmKind::BackendDown {
        return with_backend_id(alarm.kind.advice(), &alarm.subject);
    }

    if let Some(name) = alarm.subject.strip_prefix(ALARM_PREFIX) {
        if let Some((_, node)) = name.split_once(NODE_SEPARATOR) {
            return format!(
                "mount node \"{node}\" and check its status; if it is gone for good, run {}, and \
                 add the schedule on another node",
                Suggestion::cairn("cluster leave --node").arg(node)
            );
        }
        return format!("fix the cause, then run {}", Suggestion::cairn("schedule run").arg(name));
    }

    if let Some(id) = alarm.subject.strip_prefix(WITHHELD_ALARM) {
        return Withheld::remedy(id, None);
    }
    if alarm.subject.starts_with(cairnfs_replication::MASS_CHANGE) {
        return "if the change was not intended, stop its cause and run that command".to_owned();
    }
    if alarm.subject.starts_with(BACKUP_LOCK_ALARM) {
        return "fix the cause, then run `cairn backup renew --from URL`; --stop ends its renewals"
            .to_owned();
    }
    if [NO_LEADER, NO_SUCCESSOR].contains(&alarm.subject.as_str()) {
        return format!("{} shows the state of each node", Suggestion::cairn("cluster status"));
    }

    if let Some(id) = alarm.subject.strip_suffix(WHOLE_POINT_ALARM) {
        let abandon =
            Suggestion::cairn("gc --run --no-grace --backend").arg(id).words("--abandon-whole");
        return format!(
            "give the backend more space or bandwidth; or give up its last whole state, its \
             trash and the restore points that are not held with {abandon}"
        );
    }

    if let Some(NoticeAlarm { id, topic }) = NoticeAlarm::parse(alarm) {
        return with_backend_id(topic.advice(), id.as_str());
    }
    if alarm.kind == AlarmKind::Capacity {
        return capacity_advice(&alarm.subject);
    }

    let is_match = |entry: &&ConditionAlarm| {
        entry.kind == alarm.kind && entry.condition.as_str() == alarm.subject
    };
    match ALARMS.iter().find(is_match) {
        Some(entry) => entry.advice.to_owned(),
        None => alarm.kind.advice().to_owned(),
    }
}

/// Fills in the placeholder `ID` in the commands of a general advice.
fn with_backend_id(advice: &str, id: &str) -> String {
    advice.replace(" ID", &format!(" {id}"))
}

/// Returns the advice for a capacity alarm, whose subject is `cache`, `volume`, `local` or a
/// backend's id.
fn capacity_advice(subject: &str) -> String {
    let gc = Suggestion::cairn("gc --run");
    let raise = match subject {
        "cache" => return format!("{} shows what blocks eviction", Suggestion::cairn("status")),
        "volume" => {
            let raise = Suggestion::cairn("config set capacity.alarm_bytes=SIZE");
            return format!("delete files, or raise the threshold with {raise}");
        }
        "local" => Suggestion::cairn("config set capacity.local_alarm_bytes=SIZE"),
        id => Suggestion::cairn("backend set").arg(id).words("alarm=SIZE"),
    };
    let status = Suggestion::cairn("status");
    format!(
        "free space there with {gc}, after removing the snapshots that {status} proposes, if any; \
         if it has enough, raise the threshold with {raise}"
    )
}

/// The alarm for an urgent notice of a backend. Its subject is `ID/TOPIC`.
struct NoticeAlarm {
    id: BackendId,
    topic: Topic,
}

impl NoticeAlarm {
    /// Returns `None` if `alarm` is not about an urgent notice.
    fn parse(alarm: &Alarm) -> Option<Self> {
        let (id, name) = alarm.subject.split_once('/')?;
        let id = id.parse().ok()?;
        let topic = Topic::URGENT.into_iter().find(|topic| topic.as_str() == name)?;
        Some(Self { id, topic })
    }

    fn kind(&self) -> AlarmKind {
        match self.topic {
            Topic::Funds => AlarmKind::Cost,
            Topic::Collection | Topic::Trimming => AlarmKind::Capacity,
            _ => AlarmKind::BelowMin,
        }
    }

    fn subject(&self) -> String {
        format!("{}/{}", self.id, self.topic.as_str())
    }
}

/// Raises and clears the alarms of the conditions.
///
/// `delay` is how long a delayed condition must last before its alarm is raised.
pub(super) fn update_alarms(
    facts: &SafetyFacts,
    registry: &Registry,
    events: &Events,
    delay: Duration,
) {
    let conditions = conditions(facts);
    for ConditionAlarm { condition, kind, is_delayed, .. } in ALARMS {
        let cause = match conditions.iter().find(|active| active.kind == condition) {
            Some(active) if !is_due_to_unplugged_disks(facts, condition) => {
                Some(active.detail.trim_end_matches('.'))
            }
            _ => None,
        };
        let delay = if is_delayed { delay } else { Duration::ZERO };
        // This raises the alarm once a cause has lasted for `delay`, and clears it without a cause.
        events.observe(kind, condition.as_str(), cause, delay);
    }

    let (leader_problem, successor_problem) = match registry.peers() {
        Some(peers) => (peers.leader_problem(), peers.successor_problem()),
        None => (None, None),
    };
    events.observe(AlarmKind::BelowMin, NO_LEADER, leader_problem.as_deref(), delay);
    events.observe(AlarmKind::BelowMin, NO_SUCCESSOR, successor_problem.as_deref(), delay);

    update_notice_alarms(registry, events);
    update_withheld_alarms(facts, events);
}

/// Raises an alarm for each withheld backend of a writer, and clears the others. Returns the
/// backends that have one.
pub(super) fn update_withheld_alarms<'f>(
    facts: &'f SafetyFacts,
    events: &Events,
) -> &'f [Withheld] {
    let withheld = if is_writer(facts) { facts.withheld.as_slice() } else { &[] };
    for backend in withheld {
        let subject = format!("{WITHHELD_ALARM}{}", backend.id);
        events.raise(AlarmKind::BelowMin, &subject, backend.problem().trim_end_matches('.'));
    }

    for alarm in events.alarms() {
        if let Some(id) = alarm.subject.strip_prefix(WITHHELD_ALARM)
            && withheld.iter().all(|backend| backend.id.as_str() != id)
        {
            events.clear(alarm.kind, &alarm.subject);
        }
    }
    withheld
}

/// Raises an alarm for each urgent notice, and clears those whose notice is gone.
fn update_notice_alarms(registry: &Registry, events: &Events) {
    let notices = registry.notices();
    for (id, notice) in notices.iter().filter(|(_, notice)| Topic::URGENT.contains(&notice.topic)) {
        let alarm = NoticeAlarm { id: id.clone(), topic: notice.topic };
        events.raise(alarm.kind(), &alarm.subject(), &format!("Backend \"{id}\": {}", notice.text));
    }

    for alarm in events.alarms() {
        let Some(NoticeAlarm { id, topic }) = NoticeAlarm::parse(&alarm) else { continue };
        // An unreachable backend has observed nothing, so its alarms stay.
        let is_down = registry.contains(&id) && registry.get(&id).is_none();
        if !is_down
            && !notices.iter().any(|(backend, notice)| *backend == id && notice.topic == topic)
        {
            events.clear(alarm.kind, &alarm.subject);
        }
    }
}
