//! The upload limit of one backend. A change also reaches the uploads that are under way.
//!
//! A *timetable* sets the limit by the time of day. Urgent uploads have a rate of their own, so
//! that they never queue behind bulk data, but their bytes count against the bulk rate too.

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use cairnfs_backends::wrap::VariableRate;
use cairnfs_base::types::input::timetable::Timetable;
use parking_lot::RwLock;

/// The interval at which a waiting upload checks for a change of the limit.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Delays the uploads to one backend, so that they stay within the rate that its timetable sets.
#[derive(Default)]
pub(crate) struct UploadLimit {
    timetable: RwLock<Timetable>,
    /// Paces ordinary uploads. Urgent ones are charged to it too.
    bulk: VariableRate,
    /// Paces urgent uploads.
    urgent: VariableRate,
    /// The bytes of the puts that have succeeded.
    pub uploaded: AtomicU64,
}

impl UploadLimit {
    pub fn set(&self, timetable: Timetable) {
        *self.timetable.write() = timetable;
    }

    /// Returns whether there is a limit at any time.
    pub fn is_set(&self) -> bool {
        self.timetable.read().ever_limits_uploads()
    }

    fn current_limit(&self) -> Option<u64> {
        self.timetable.read().now().upload
    }

    /// Waits until `bytes` may be sent.
    pub async fn admit(&self, bytes: u64) {
        self.wait(&self.bulk, bytes).await;
    }

    /// Like [`Self::admit`], but waits only for other urgent uploads. Ordinary uploads wait
    /// correspondingly longer.
    pub async fn admit_urgent(&self, bytes: u64) {
        self.wait(&self.urgent, bytes).await;
        if let Some(rate) = self.bulk.at(self.current_limit()) {
            rate.reserve(bytes);
        }
    }

    /// Waits until `rate` admits `bytes`. Starts over whenever the limit changes.
    async fn wait(&self, rate: &VariableRate, bytes: u64) {
        loop {
            let limit = self.current_limit();
            let Some(rate) = rate.at(limit) else { return };
            let changed = async {
                while self.current_limit() == limit {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            };
            tokio::select! {
                biased;
                () = rate.acquire(bytes) => return,
                () = changed => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_backends::BackendSpec;
    use tokio::time::{Instant, sleep};

    use super::*;

    fn timetable(url: &str) -> Timetable {
        BackendSpec::parse(url, &[]).unwrap().timetable()
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_upload_starts_when_the_limit_is_lifted() {
        let limit = UploadLimit::default();
        limit.set(timetable("file:///b?bandwidth=1KiB"));
        let start = Instant::now();
        limit.admit(1 << 20).await;
        let lift = async {
            sleep(Duration::from_millis(9500)).await;
            limit.set(timetable("file:///b"));
        };
        tokio::join!(limit.admit(1 << 20), lift);
        assert_eq!(start.elapsed().as_secs(), 10);
    }
}
