//! The policies that clients choose from: durability levels, tiers, and placement by cost,
//! performance or free space.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use cairnfs_replication::{Policy, PolicyBook};

/// Tiers assigned to backends. Half of the choices are no tier.
pub const TIERS: [Option<&str>; 4] = [None, None, Some("fast"), Some("slow")];

const KINDS: [&str; 12] = [
    "level=QUORUM",
    "level=QUORUM,strategy=cost",
    "level=LOCAL_DURABILITY",
    "level=SINGLE,strategy=performance",
    "level=ALL,strategy=size",
    "level=PROGRESSIVE",
    "level=QUORUM,tiers=slow:2",
    "level=TIERED,tiers=fast:1/slow:1",
    "level=TIERED,tiers=fast:1:until=20h/slow:2",
    "level=TIERED,tiers=fast:2",
    "level=PROGRESSIVE,tiers=fast:1/slow:1:after=6h",
    "level=PROGRESSIVE,tiers=fast:2:until=1d/slow:1:after=12h:by=access",
];

struct Policies {
    book: Arc<PolicyBook>,
    policies: BTreeMap<u32, Policy>,
}

static POLICIES: LazyLock<Policies> = LazyLock::new(|| {
    let mut kept = Vec::new();
    let mut policies = BTreeMap::new();
    for (kind, rest) in (0..).zip(KINDS) {
        for (min, target, max) in (0..125).map(|n| (n / 25 + 1, n / 5 % 5 + 1, n % 5 + 1)) {
            let text = format!("min={min},target={target},max={max},{rest}");
            // Skip inconsistent combinations.
            if let Ok(policy) = text.parse() {
                let number = number(kind, (min, target, max));
                kept.push((number, text));
                policies.insert(number, policy);
            }
        }
    }

    Policies { book: Arc::new(PolicyBook::new(kept)), policies }
});

fn number(kind: u32, (min, target, max): (u32, u32, u32)) -> u32 {
    kind * 1000 + min * 100 + target * 10 + max
}

/// Returns all policies, indexed by number.
pub fn book() -> Arc<PolicyBook> {
    Arc::clone(&POLICIES.book)
}

/// Returns a random policy and its number. About half are plain `QUORUM`, as on most volumes.
pub fn any(random: &mut fastrand::Rng) -> (u32, &'static Policy) {
    loop {
        let max = random.u32(1..=5);
        let target = random.u32(1..=max);
        let min = random.u32(1..=target);
        let kind = if random.bool() { 0 } else { random.u32(0..KINDS.len() as u32) };
        let number = number(kind, (min, target, max));
        if let Some(policy) = POLICIES.policies.get(&number) {
            return (number, policy);
        }
    }
}
