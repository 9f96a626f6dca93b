//! Tests of claims and liveness checks, using an in-memory backend.

use std::sync::Arc;

use cairnfs_backends::{Backend, MemoryBackend};
use cairnfs_base::runtime::Bridge;

use super::*;

struct Fixture {
    backend: Arc<dyn Backend>,
    bridge: Bridge,
    volume: VolumeId,
    id: BackendId,
}

impl Fixture {
    fn new() -> Self {
        Self {
            backend: Arc::new(MemoryBackend::new("m")),
            bridge: Bridge::start(1).unwrap(),
            volume: VolumeId::random(),
            id: "a".parse().unwrap(),
        }
    }

    fn source(&self) -> Source<'_> {
        Source { backend: &self.backend, bridge: &self.bridge }
    }

    fn claims(&self) -> Claims {
        Claims::read(&self.source(), &self.volume).unwrap()
    }

    fn session(&self, host: Host, folder: &str) -> Ownership {
        let description =
            Description { host, folder: folder.into(), settings: Box::new(Default::default) };
        Ownership::new(self.volume, description, Duration::from_millis(10), false).unwrap()
    }

    fn acquire(&self, session: &Ownership) -> Result<(), ReplicationError> {
        session.acquire(&self.id, &self.source(), &self.claims())
    }

    /// Returns the live owner's directory. `on_ping` runs once the contender has decided to ping.
    fn owner(
        &self,
        contender: &Ownership,
        own_sessions: &[String],
        on_ping: &dyn Fn(),
    ) -> Option<String> {
        let claims = self.claims();
        let claim = claims.highest().unwrap();
        let on_wait = |_: &OwnerRecord, _| on_ping();
        let owner = contender.live_owner(
            &self.source(),
            claim,
            own_sessions,
            &Shutdown::default(),
            &on_wait,
        );
        owner.unwrap().map(|record| record.folder)
    }
}

#[test]
fn later_session_fences_the_earlier() {
    let fixture = Fixture::new();
    let first = Ownership::anonymous(fixture.volume);
    let second = Ownership::anonymous(fixture.volume);

    fixture.acquire(&first).unwrap();
    first.verify(&fixture.id, &fixture.source()).unwrap();

    fixture.acquire(&second).unwrap();
    for refused in [first.verify(&fixture.id, &fixture.source()).map(drop), fixture.acquire(&first)]
    {
        assert!(matches!(refused, Err(ReplicationError::Fenced { epoch: 2, .. })), "{refused:?}");
    }

    let other_volume = Ownership::anonymous(VolumeId::random());
    other_volume.acquire(&fixture.id, &fixture.source(), &Claims::default()).unwrap();
    second.verify(&fixture.id, &fixture.source()).unwrap();
}

#[test]
fn simultaneous_claims_have_one_winner() {
    let fixture = Fixture::new();
    let sessions = [(); 2].map(|()| Ownership::anonymous(fixture.volume));

    for session in &sessions {
        // Both listed the claims before either wrote one.
        drop(session.acquire(&fixture.id, &fixture.source(), &Claims::default()));
    }

    let holds = |session: &&Ownership| session.holds(&fixture.id, &fixture.source()).unwrap();
    assert_eq!(sessions.iter().filter(holds).count(), 1);
}

#[test]
fn vanished_claim_is_renewed_at_its_epoch() {
    let fixture = Fixture::new();
    fixture.acquire(&Ownership::anonymous(fixture.volume)).unwrap();
    let session = Ownership::anonymous(fixture.volume);
    fixture.acquire(&session).unwrap();
    let before = fixture.claims().all;
    assert_eq!(before.len(), 1, "superseded claims are removed");

    let name = claim_name(&fixture.volume, 2, session.session());
    fixture.source().call(fixture.backend.delete_name(&name)).unwrap();
    assert_eq!(session.state(&fixture.id, &fixture.claims()), ClaimState::Missing);

    fixture.acquire(&session).unwrap();
    assert_eq!(fixture.claims().all, before);
}

#[test]
fn owner_on_this_host_is_checked_without_a_ping() {
    let fixture = Fixture::new();
    let owner = fixture.session(Host::current(), "/a");
    let contender = fixture.session(Host::current(), "/b");
    fixture.acquire(&owner).unwrap();
    assert_eq!(
        fixture.owner(&contender, &[], &|| panic!("no ping expected")).as_deref(),
        Some("/a")
    );

    drop(owner);
    assert_eq!(fixture.owner(&contender, &[], &|| panic!("no ping expected")), None);
}

#[test]
fn remote_owner_is_alive_if_it_responds() {
    let fixture = Fixture::new();
    let owner = fixture.session(Host::default(), "/a");
    let contender = fixture.session(Host::current(), "/b");
    fixture.acquire(&owner).unwrap();
    assert_eq!(fixture.owner(&contender, &[], &|| ()), None, "an unresponsive owner is not alive");

    let done = Shutdown::default();
    let found = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !done.wait(owner.poll()) {
                owner.refresh(&fixture.id, &fixture.source(), &fixture.claims()).unwrap();
            }
        });
        let found = fixture.owner(&contender, &[], &|| ());
        done.trigger();
        found
    });
    assert_eq!(found.as_deref(), Some("/a"));
    assert_eq!(fixture.claims().pings, [""; 0]);
}

#[test]
fn released_and_own_claims_are_not_waited_for() {
    let fixture = Fixture::new();
    let owner = fixture.session(Host::default(), "/a");
    fixture.acquire(&owner).unwrap();
    let restarted = fixture.session(Host::current(), "/a");
    assert_eq!(
        fixture.owner(&restarted, &[owner.session().into()], &|| panic!("no ping expected")),
        None
    );

    owner.release(&fixture.id, &fixture.source()).unwrap();
    let contender = fixture.session(Host::current(), "/b");
    assert_eq!(fixture.owner(&contender, &[], &|| panic!("no ping expected")), None);
}

#[test]
fn unlisted_claim_fences_only_if_it_is_open() {
    for released in [true, false] {
        let fixture = Fixture::new();
        fixture.acquire(&Ownership::anonymous(fixture.volume)).unwrap();
        let earlier = fixture.session(Host::current(), "/a");
        let later = fixture.session(Host::current(), "/b");
        fixture.acquire(&earlier).unwrap();
        if released {
            earlier.release(&fixture.id, &fixture.source()).unwrap();
        }

        let error = later.acquire(&fixture.id, &fixture.source(), &Claims::default()).unwrap_err();
        assert_eq!(matches!(error, ReplicationError::Fenced { .. }), !released, "{error}");
        assert_eq!(fixture.acquire(&later).is_ok(), released);
        assert_eq!(earlier.holds(&fixture.id, &fixture.source()).unwrap(), !released);
    }
}

#[test]
fn own_claim_under_a_corrupted_name_is_implausible() {
    let fixture = Fixture::new();
    let session = fixture.session(Host::current(), "/a");
    fixture.acquire(&session).unwrap();
    let mut corrupted = fixture.claims();
    assert!(session.is_plausible(&fixture.id, &corrupted));

    corrupted.all[0].epoch = 1;
    corrupted.all[0].session = "f".repeat(33);
    assert!(!session.is_plausible(&fixture.id, &corrupted));

    fixture.acquire(&fixture.session(Host::current(), "/b")).unwrap();
    assert!(session.is_plausible(&fixture.id, &fixture.claims()), "a takeover is believed at once");
}
