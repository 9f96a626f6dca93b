//! Records a volume's events and tracks its alarms.

pub(super) mod alarms;
pub(super) mod events;
pub(super) mod outage;
