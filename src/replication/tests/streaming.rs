//! Tests of backend selection for streaming uploads, which start before a file has a CID.

use std::time::Duration;

use cairnfs_base::types::{BackendId, Timestamp};

use crate::Policy;
use crate::machine::{BackendTable, Facts, Locations, certain};

/// Returns the backends that are certain to be selected among `p0`, `p1`, … in these domains. Each
/// has 1,000 bytes free, and the local store is in the domain `here`.
fn chosen(domains: &[&str], policy: &str, bytes: u64) -> Option<String> {
    let mut backend_table = BackendTable::new("here".into(), Duration::from_mins(15));
    let now = Timestamp::default();
    for (n, domain) in domains.iter().enumerate() {
        let id: BackendId = format!("p{n}").parse().unwrap();
        let (settings, row) = Default::default();
        backend_table.add(id.clone(), String::new(), settings, row, now);
        let domain = (*domain).to_owned();
        backend_table.opened(
            &id,
            Facts { kind: "sim".into(), domain, durable: true, read_only: false },
            now,
        );
    }

    let mut candidates = backend_table.locations().all.clone();
    for candidate in &mut candidates {
        candidate.space = Some((2000, 1000));
    }

    let locations = Locations::new(candidates);
    let policy = policy.parse::<Policy>().unwrap();
    let mut ids: Vec<&str> = certain(&policy, bytes, &locations)?
        .into_iter()
        .map(|candidate| candidate.id.as_str())
        .collect();
    ids.sort_unstable();
    Some(ids.join(" "))
}

#[test]
fn only_cid_independent_placements_are_certain() {
    let certainly = |ids: &str| Some(ids.to_owned());

    assert_eq!(chosen(&["a", "b"], "target=3", 10), certainly("p0 p1"));
    assert_eq!(chosen(&["a", "here", "b"], "target=3", 10), certainly("p0 p2"));
    assert_eq!(chosen(&["a", "b", "c"], "target=3,exclude=p1", 10), certainly("p0 p2"));
    assert_eq!(chosen(&["a", "b"], "target=3", 1001), certainly(""), "no backend has enough space");
    assert_eq!(
        chosen(&["a", "b", "c"], "target=3", 10),
        None,
        "two of three backends is uncertain"
    );
    assert_eq!(chosen(&["a", "a"], "target=3", 10), None, "one of two backends is uncertain");
}
