//! Backend health as the registry tracks it.

use cairnfs_backends::MemoryBackend;
use cairnfs_base::runtime::SystemClock;

use super::*;
use crate::machine::DomainSet;

fn registry() -> Registry {
    Registry::new("here".into(), Duration::from_mins(15), Arc::new(SystemClock))
}

fn registry_with_one_backend() -> (Registry, BackendId, Arc<MemoryBackend>) {
    let registry = registry();
    let id: BackendId = "a".parse().unwrap();
    let memory = Arc::new(MemoryBackend::new("a"));
    memory.set_durable(true);
    let spec = BackendSpec { id: id.clone(), url: "memory:a".into() };
    let backend = Arc::clone(&memory) as Arc<dyn Backend>;
    registry.add(spec, BackendRecord::default(), Ok(backend));
    (registry, id, memory)
}

fn epoch_of(registry: &Registry) -> u64 {
    registry.backend_table().read().epoch()
}

/// Reports a failed call, and returns the backend's state afterwards.
fn fail(registry: &Registry, id: &BackendId, kind: ErrorKind) -> BackendState {
    registry.failed(id, &BackendError::new(kind, "no"));
    registry.statuses()[0].state
}

#[test]
fn breaker_opens_on_failures_and_closes_on_success() {
    let (registry, id, _) = registry_with_one_backend();
    for _ in 0..4 {
        assert_eq!(fail(&registry, &id, ErrorKind::Other), BackendState::Degraded);
    }

    registry.note_read(&id, 1, Duration::from_millis(1));
    assert_eq!(registry.statuses()[0].state, BackendState::Up);

    for _ in 0..4 {
        fail(&registry, &id, ErrorKind::Throttled);
    }
    assert!(registry.get(&id).is_some());
    assert_eq!(fail(&registry, &id, ErrorKind::Other), BackendState::Down);
    assert!(registry.get(&id).is_none());
    assert_eq!(registry.writable_domain_count(), 1);

    let epoch = epoch_of(&registry);
    assert!(registry.succeeded(&id, None));
    assert!(epoch_of(&registry) > epoch && registry.writable_domain_count() == 2);
}

#[test]
fn reconfigured_backend_is_usable_immediately() {
    let (registry, id, memory) = registry_with_one_backend();
    fail(&registry, &id, ErrorKind::Timeout);
    assert_eq!(fail(&registry, &id, ErrorKind::Timeout), BackendState::Down);
    assert!(registry.get_with_cancel(&id).is_none());

    let spec = BackendSpec { id: id.clone(), url: "file:///a?tier=disk".into() };
    registry.change(spec.clone(), Ok(memory as Arc<dyn Backend>));
    let (_, cancellation) = registry.get_with_cancel(&id).unwrap();
    assert!(!cancellation.is_cancelled());
    assert_eq!(
        (registry.statuses()[0].settings.tier.as_deref(), registry.specs()),
        (Some("disk"), vec![spec])
    );
}

#[test]
fn breaker_opens_early_on_timeouts_never_on_not_found() {
    let (registry, id, _) = registry_with_one_backend();
    assert_eq!(fail(&registry, &id, ErrorKind::Timeout), BackendState::Degraded);
    assert_eq!(fail(&registry, &id, ErrorKind::Timeout), BackendState::Down);

    let (registry, id, _) = registry_with_one_backend();
    for _ in 0..100 {
        assert_eq!(fail(&registry, &id, ErrorKind::NotFound), BackendState::Up);
    }
}

#[test]
fn read_only_backend_is_still_read() {
    let (registry, id, memory) = registry_with_one_backend();
    memory.set_read_only(true);
    assert_eq!(fail(&registry, &id, ErrorKind::ReadOnly), BackendState::ReadOnly);
    assert!(registry.get(&id).is_some() && registry.writable_domain_count() == 1);
    assert!(!registry.succeeded(&id, None), "a probe does not make it writable");

    memory.set_read_only(false);
    assert!(registry.succeeded(&id, None));
}

#[test]
fn full_backend_recovers_when_space_is_freed() {
    let (registry, id, _) = registry_with_one_backend();
    assert_eq!(fail(&registry, &id, ErrorKind::Full), BackendState::Full);

    let space = |free| Usage {
        used_bytes: None,
        capacity_bytes: Some(1 << 30),
        available_bytes: Some(free),
    };
    registry.set_usage(&id, space(1 << 20));
    assert!(!registry.succeeded(&id, None));

    registry.set_usage(&id, space(1 << 29));
    assert!(registry.succeeded(&id, None));
}

#[test]
fn gradual_space_growth_retries_blocked_work() {
    let (registry, id, _) = registry_with_one_backend();
    let space = |free| Usage {
        used_bytes: None,
        capacity_bytes: Some(1 << 30),
        available_bytes: Some(free),
    };
    registry.set_usage(&id, space(8 << 20));
    registry.set_usage(&id, space(2 << 20));

    let epoch = epoch_of(&registry);
    registry.set_usage(&id, space((2 << 20) + (512 << 10)));
    assert_eq!(epoch_of(&registry), epoch);

    registry.set_usage(&id, space((3 << 20) + 1));
    assert_eq!(epoch_of(&registry), epoch + 1);

    registry.set_usage(&id, Usage::default());
    assert_eq!(epoch_of(&registry), epoch + 2);
}

#[test]
fn unopened_backend_counts_as_expected_location() {
    let registry = registry();
    let spec = BackendSpec { id: "x".parse().unwrap(), url: "file:///x".into() };
    let error = BackendError::new(ErrorKind::Unavailable, "not mounted");
    registry.add(spec, BackendRecord::default(), Err(error));

    let locations = registry.locations();
    let no_domains = DomainSet::default();
    let policy = Policy::default();
    assert_eq!(
        (locations.reachable(&no_domains, 0, &policy), locations.configured(&no_domains, &policy)),
        (1, 2)
    );
    assert_eq!(registry.statuses()[0].last_error, "not mounted");
}
