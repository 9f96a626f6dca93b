//! Tests that placement explanations match the replicator's actual decisions.

use std::collections::BTreeSet;
use std::sync::Arc;

use cairnfs_backends::{Backend, BackendSpec, MemoryBackend};
use cairnfs_base::types::{BackendId, Cid};
use cairnfs_metadata::{BackendRecord, ContentRecord};

use super::harness::{World, bytes, eventually, policy};
use crate::machine::{Content, Plan, plan};

/// Two backends each in the `ssd` and `disk` tiers, one in `archive` and one without a tier.
const BACKENDS: [(&str, &str); 6] = [
    ("s1", "tier=ssd"),
    ("s2", "tier=ssd"),
    ("d1", "tier=disk"),
    ("d2", "tier=disk"),
    ("r", "tier=archive"),
    ("n", "priority=1"),
];

fn tiered_world() -> World {
    let mut world = World::new();
    for (name, settings) in BACKENDS {
        let backend = Arc::new(MemoryBackend::new(name));
        backend.set_durable(true);
        let url = format!("file:///nonexistent/{name}?packs=0&{settings}");
        let spec = BackendSpec { id: name.parse().unwrap(), url };
        world.registry.add(spec, BackendRecord::default(), Ok(backend as Arc<dyn Backend>));
    }
    world.start();
    world
}

/// Returns whether the content is satisfied or stuck.
fn is_settled(world: &World, root: &Cid) -> bool {
    let machine = world.replicator().machine();
    let record = world.record(root);
    let locations = machine.locations();
    let policy = machine.policy_of(&record);
    let content = Content { root, record: &record, policy: &policy };
    !matches!(plan(&content, &machine.moment(&locations)).plan, Plan::Act(_))
}

fn good_backends(record: &ContentRecord) -> BTreeSet<BackendId> {
    record.good_copies().map(|copy| copy.backend.clone()).collect()
}

/// Returns the policies to compare, whose archive tier begins at `archive_age`.
fn policies(archive_age: &str) -> [String; 6] {
    let archive = format!("archive:1:after={archive_age}");
    [
        format!("min=1,target=3,max=6,level=TIERED,tiers=ssd:1/disk:1/{archive}"),
        format!("min=1,target=2,max=6,level=PROGRESSIVE,tiers=disk:1/ssd:1/{archive}"),
        format!(
            "min=1,target=5,max=6,level=PROGRESSIVE,strategy=priority,tiers=disk:1/{archive}:by=access"
        ),
        format!("min=1,target=4,max=6,level=TIERED,prefer=d2,exclude=s2,tiers=disk:2/{archive}"),
        "min=1,target=4,max=6,level=PROGRESSIVE,tiers=ssd:2:until=30d/disk:1".to_owned(),
        "min=2,target=4,max=6".to_owned(),
    ]
}

#[test]
fn explain_matches_actual_placement() {
    let mut world = tiered_world();
    let mut seed = 0;
    // The harness dates contents at the Unix epoch, so they are over 50 years old.
    for (kind, drained, read_only) in
        [("young", None, None), ("old", None, None), ("old", Some("d1"), Some("s1"))]
    {
        {
            let mut backend_table = world.registry.backend_table().write();
            if let Some(id) = drained {
                assert!(backend_table.set_draining(&id.parse().unwrap(), true));
            }
            if let Some(id) = read_only {
                let now = world.clock.now();
                assert!(backend_table.set_read_only(&id.parse().unwrap(), true, now));
            }
        }

        let archive_age = if kind == "young" { "40000d" } else { "30d" };
        for text in policies(archive_age) {
            let policy = policy(&text);
            for _ in 0..4 {
                seed += 1;
                let root = world.commit(&bytes(seed, 200), &policy);
                eventually(&format!("seed {seed} is settled by {text}"), || {
                    is_settled(&world, &root)
                });

                let mut local_only = world.record(&root);
                let copies = good_backends(&local_only);
                local_only.copies.retain(|copy| copy.backend.is_local());
                let explanation =
                    world.replicator().explain(Some((&root, &local_only)), &policy).unwrap();
                let chosen = explanation.places.iter().filter(|location| location.chosen);
                let chosen: BTreeSet<BackendId> =
                    chosen.map(|location| location.id.clone()).collect();
                assert_eq!(chosen, copies, "seed {seed}, {kind}, {text}: {explanation:#?}");

                for location in &explanation.places {
                    assert_eq!(location.chosen, location.why_not.is_empty(), "{location:?}");
                    assert_eq!(
                        location.chosen && !location.id.is_local(),
                        location.steps.len() == 1,
                        "{location:?}"
                    );
                }

                // Once replication is complete, the explanation lists no steps.
                let record = world.record(&root);
                let explanation =
                    world.replicator().explain(Some((&root, &record)), &policy).unwrap();
                assert!(
                    explanation.places.iter().all(|location| location.steps.is_empty()),
                    "{explanation:#?}"
                );
            }
        }
    }
}
