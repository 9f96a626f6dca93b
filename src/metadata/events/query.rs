//! Event filters and result pages.
//!
//! A query without `after` pages *backward*: it returns the newest matching events. A query with
//! `after` pages *forward*: it returns the oldest matching events after that number.

use std::collections::VecDeque;

use cairnfs_base::types::Timestamp;
use serde::{Deserialize, Serialize};

use super::kind::Severity;
use super::record::EventRecord;

/// An event filter. Empty fields match every event.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct EventQuery {
    /// Return the first events after this number. If unset, return the most recent events.
    pub after: Option<u64>,
    /// Earliest event time, inclusive.
    pub since: Option<Timestamp>,
    /// Latest event time, inclusive.
    pub until: Option<Timestamp>,
    /// Event kinds to include.
    pub kinds: Vec<String>,
    /// Minimum severity.
    pub severity: Option<Severity>,
    /// Only events for this backend.
    pub backend: Option<String>,
    /// Prefix of the subject.
    pub subject: Option<String>,
    /// Maximum number of events to return.
    pub limit: usize,
}

/// An event with its number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NumberedEvent {
    /// Sequence number. Strictly increasing, but may have gaps.
    pub number: u64,
    /// The stored event.
    pub event: EventRecord,
}

/// One page of events, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EventPage {
    /// The matching events, up to the query's limit.
    pub events: Vec<NumberedEvent>,
    /// The `after` value for the next page. If this page is empty, all events up to this number
    /// were examined.
    pub next: u64,
    /// Whether more events may exist in the direction of the query.
    pub more: bool,
}

impl EventQuery {
    /// Maximum number of events per page.
    pub const LIMIT_MAX: usize = 10_000;

    /// Returns whether `event` matches the filter, ignoring `after`.
    #[must_use]
    pub fn wants(&self, event: &EventRecord) -> bool {
        self.since.is_none_or(|since| event.at >= since)
            && self.until.is_none_or(|until| event.at <= until)
            && self.matches_kind(&event.kind)
            && self.severity.is_none_or(|minimum| event.severity >= minimum)
            && self.backend.as_ref().is_none_or(|backend| *backend == event.backend)
            && self.matches_subject(&event.subject)
    }

    pub(super) fn matches_kind(&self, kind: &str) -> bool {
        self.kinds.is_empty() || self.kinds.iter().any(|wanted| wanted == kind)
    }

    pub(super) fn matches_subject(&self, subject: &str) -> bool {
        self.subject.as_ref().is_none_or(|prefix| subject.starts_with(prefix.as_str()))
    }

    pub(super) fn limit(&self) -> usize {
        self.limit.clamp(1, Self::LIMIT_MAX)
    }
}

/// Collects the first or last matching events, up to the page limit.
pub(super) struct PageBuilder {
    /// Whether the page holds the first matching events. Otherwise, it holds the last ones.
    is_forward: bool,
    limit: usize,
    pub events: VecDeque<NumberedEvent>,
    /// Whether a matching event did not fit.
    pub more: bool,
}

impl PageBuilder {
    pub fn new(query: &EventQuery) -> Self {
        let is_forward = query.after.is_some();
        let limit = query.limit();
        Self { is_forward, limit, events: VecDeque::new(), more: false }
    }

    pub fn is_full(&self) -> bool {
        self.events.len() >= self.limit
    }

    /// Adds events that are sorted by number. They are appended when paging forward, and prepended
    /// otherwise.
    pub fn add(&mut self, events: Vec<NumberedEvent>) {
        if self.is_forward {
            for event in events {
                if self.is_full() {
                    self.more = true;
                    return;
                }
                self.events.push_back(event);
            }
            return;
        }

        for event in events.into_iter().rev() {
            if self.is_full() {
                self.more = true;
                return;
            }
            self.events.push_front(event);
        }
    }
}
