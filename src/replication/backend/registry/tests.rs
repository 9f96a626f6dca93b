//! Backend health as the registry tracks it.

use super::*;
use crate::backends::MemoryBackend;
use crate::replication::machine::DomainSet;
use crate::runtime::SystemClock;

fn registry() -> Registry {
    Registry::new("here".into(), Duration::from_mins(15), Arc::new(SystemClock))
}

fn with_one() -> (Registry, BackendId, Arc<MemoryBackend>) {
    let registry = registry();
    let (id, place): (BackendId, _) = ("a".parse().unwrap(), Arc::new(MemoryBackend::new("a")));
    place.set_durable(true);
    let spec = BackendSpec { id: id.clone(), url: "memory:a".into() };
    let backend = Arc::clone(&place) as Arc<dyn Backend>;
    registry.add(spec, BackendRecord::default(), Ok(backend));
    (registry, id, place)
}

fn epoch_of(registry: &Registry) -> u64 {
    registry.fleet().read().epoch()
}

fn fail(registry: &Registry, id: &BackendId, kind: ErrorKind) -> BackendState {
    registry.failed(id, &BackendError::new(kind, "no"));
    registry.statuses()[0].state
}

#[test]
fn the_breaker_opens_after_failures_in_a_row_and_closes_at_an_answer() {
    let (registry, id, _) = with_one();
    for _ in 0..4 {
        assert_eq!(fail(&registry, &id, ErrorKind::Other), BackendState::Degraded);
    }
    registry.answered(&id, 1, Duration::from_millis(1));
    assert_eq!(registry.statuses()[0].state, BackendState::Up);
    for _ in 0..4 {
        fail(&registry, &id, ErrorKind::Throttled);
    }
    assert!(registry.get(&id).is_some());
    assert_eq!(fail(&registry, &id, ErrorKind::Other), BackendState::Down);
    assert!(registry.get(&id).is_none());
    assert_eq!(registry.places_now(), 1);
    let epoch = epoch_of(&registry);
    assert!(registry.succeeded(&id, None));
    assert!(epoch_of(&registry) > epoch && registry.places_now() == 2);
}

#[test]
fn a_place_that_was_down_is_used_at_once_when_other_settings_open_it() {
    let (registry, id, place) = with_one();
    fail(&registry, &id, ErrorKind::Timeout);
    assert_eq!(fail(&registry, &id, ErrorKind::Timeout), BackendState::Down);
    assert!(registry.get_with_cancel(&id).is_none());
    let spec = BackendSpec { id: id.clone(), url: "file:///a?tier=disk".into() };
    registry.change(spec.clone(), Ok(place as Arc<dyn Backend>));
    let (_, down) = registry.get_with_cancel(&id).unwrap();
    assert!(!down.is_cancelled());
    assert_eq!(
        (registry.statuses()[0].settings.tier.as_deref(), registry.specs()),
        (Some("disk"), vec![spec])
    );
}

#[test]
fn hanging_opens_the_breaker_sooner_and_a_missing_block_never() {
    let (registry, id, _) = with_one();
    assert_eq!(fail(&registry, &id, ErrorKind::Timeout), BackendState::Degraded);
    assert_eq!(fail(&registry, &id, ErrorKind::Timeout), BackendState::Down);
    let (registry, id, _) = with_one();
    for _ in 0..100 {
        assert_eq!(fail(&registry, &id, ErrorKind::NotFound), BackendState::Up);
    }
}

#[test]
fn a_place_that_takes_no_writes_is_still_read() {
    let (registry, id, place) = with_one();
    place.set_read_only(true);
    assert_eq!(fail(&registry, &id, ErrorKind::ReadOnly), BackendState::ReadOnly);
    assert!(registry.get(&id).is_some() && registry.places_now() == 1);
    assert!(!registry.succeeded(&id, None), "a probe of a read-only place brings no place");
    place.set_read_only(false);
    assert!(registry.succeeded(&id, None));
}

#[test]
fn a_full_place_returns_when_it_has_room() {
    let (registry, id, _) = with_one();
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
fn space_that_grows_by_and_by_makes_what_had_no_room_due() {
    let (registry, id, _) = with_one();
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
fn a_backend_that_never_opened_counts_as_a_place_to_come() {
    let registry = registry();
    let spec = BackendSpec { id: "x".parse().unwrap(), url: "file:///x".into() };
    let error = BackendError::new(ErrorKind::Unavailable, "not mounted");
    registry.add(spec, BackendRecord::default(), Err(error));
    let places = registry.places();
    let (none, policy) = (DomainSet::default(), Policy::default());
    assert_eq!((places.reachable(&none, 0, &policy), places.configured(&none, &policy)), (1, 2));
    assert_eq!(registry.statuses()[0].last_error, "not mounted");
}
