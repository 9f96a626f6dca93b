//! Tests of the planner and placement against fixed sets of locations.
//!
//! This file has the fixtures that they share.

mod beyond_target;
mod migration;
mod placement;
mod properties;
mod releases;
mod repair;
mod tiers;

use std::collections::BTreeSet;
use std::time::Duration;

use cairnfs_backends::{Micros, PlaceSettings, Price, Scrub};
use cairnfs_base::types::{BackendId, Cid, Timestamp, cid};
use cairnfs_metadata::CopyState::{Claimed, Corrupt, Lost, Released, Verified};
use cairnfs_metadata::{ContentRecord, CopyRecord, CopyState, PinState, VerifyMethod};

use super::*;
use crate::{BackendState, Domain, Level, Policy, Strategy, TierClock, TierRule};

const NOW: Timestamp = Timestamp { seconds: 10_000_000, nanoseconds: 0 };
const DAY: Duration = Duration::from_hours(24);

fn candidate(name: &str, domain: &str, state: BackendState, free: u64) -> Candidate {
    let up = matches!(state, BackendState::Up | BackendState::Degraded);
    Candidate {
        id: name.parse().unwrap(),
        domains: [domain, "host", "site", "provider"].map(str::to_owned),
        durable: true,
        cache: false,
        state,
        readable: state != BackendState::Down,
        available: up,
        space: Some((1000, free)),
        room: None,
        stopped: false,
        draining: false,
        paused: false,
        given_up: false,
        trusted_since: Timestamp::default(),
        latency: Duration::ZERO,
        mebibyte: Duration::ZERO,
        settings: PlaceSettings::default(),
    }
}

fn local() -> Candidate {
    Candidate { space: None, ..candidate("local", "here", BackendState::Up, 0) }
}

/// Returns the local store and the named backends, all up and in separate domains.
fn local_and(names: &[&str]) -> Vec<Candidate> {
    let up = names.iter().map(|name| candidate(name, name, BackendState::Up, 900));
    std::iter::once(local()).chain(up).collect()
}

fn copy(name: &str, state: CopyState) -> CopyRecord {
    CopyRecord { backend: name.parse().unwrap(), state, at: NOW, method: VerifyMethod::ReadBack }
}

/// Returns the record of a small content with these replicas.
fn record(copies: &[(&str, CopyState)]) -> ContentRecord {
    ContentRecord {
        size: 10,
        tsize: 10,
        blocks: 1,
        refs: 1,
        profile: String::new(),
        min: 2,
        target: 3,
        max: 5,
        pin: PinState::BelowMin,
        copies: copies.iter().map(|(name, state)| copy(name, *state)).collect(),
        holes: 0,
        policies: Vec::new(),
        created_s: NOW.seconds,
        accessed_s: NOW.seconds,
        ignored_refs: 0,
    }
}

/// Plans one content against `candidates` at `NOW`.
fn planned(record: &ContentRecord, policy: &Policy, candidates: Vec<Candidate>) -> Verdict {
    let locations = Locations::new(candidates);
    let root = cid::of_raw(b"root");
    let content = Content { root: &root, record, policy };
    plan(&content, &Moment { places: &locations, now: NOW, proof_age: DAY })
}

/// Returns the planned jobs as sorted strings.
fn jobs(verdict: &Verdict) -> Vec<String> {
    let Plan::Act(jobs) = &verdict.plan else { panic!("{:?}", verdict.plan) };
    let mut jobs: Vec<String> = jobs.iter().map(|(id, job)| format!("{job:?} {id}")).collect();
    jobs.sort();
    jobs
}

/// Makes the backend unreachable.
fn take_offline(candidate: &mut Candidate) {
    candidate.state = BackendState::Down;
    candidate.readable = false;
    candidate.available = false;
}

fn policy(min: u8, target: u8, max: u8) -> Policy {
    Policy { min, target, max, ..Policy::default() }
}
