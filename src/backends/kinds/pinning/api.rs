//! Client for the Pinning Service API 1.0.0 (ipfs.github.io/pinning-services-api-spec).
//!
//! The service's unit is the pin request, which names a CID and has a status. Several requests may
//! exist for one CID. The API has no cursor, so a long listing is paged by creation time.
//!
//! The CID that Cairn pins is a holder (see `ipfs::holder`).

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, SystemTime};

use cairnfs_base::types::{Cid, Timestamp};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::Method;
use serde::{Deserialize, Serialize};

use super::backend::{ACKNOWLEDGEMENT_MAX, PinningBackend};
use crate::error::{BackendError, ErrorKind, Result};
use crate::http::error::is_absent;
use crate::ipfs::listing::LENGTH;

/// Filter that matches every status. Without it, a service returns only `pinned` requests.
const ALL_STATUSES: &str = "queued,pinning,pinned,failed";
/// CIDs per request; the API's maximum.
const CIDS_PER_REQUEST: usize = 10;
/// Results per response; the API's maximum. Some services (IPFS Cluster) round timestamps to whole
/// seconds, and all pins of one second must fit in one response.
const LIST_LIMIT: usize = 1000;
/// Response size limit. Each result takes a few kilobytes, including the service's addresses.
const RESPONSE_MAX: usize = 8 << 20;
/// The API's limit on the *origins* of a pin request: the addresses from which the service can
/// fetch the data.
pub(super) const ORIGINS_MAX: usize = 20;
/// Characters to percent-encode in a path segment.
const PATH_SEGMENT: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
/// Padding of a time window in nanoseconds, because a service may exclude or round its bounds.
const WINDOW_MARGIN_NANOS: i64 = 1_000_000;
/// Width in nanoseconds below which a time window is not split.
const WINDOW_MIN_NANOS: i64 = 4 * WINDOW_MARGIN_NANOS;

/// Body of a request that creates a pin.
#[derive(Serialize)]
struct NewPin<'w> {
    cid: String,
    name: &'w str,
    origins: &'w [String],
    meta: BTreeMap<&'static str, String>,
}

/// A pin request as reported by the service.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct Request {
    pub requestid: String,
    status: String,
    #[serde(default)]
    created: String,
    pin: Pinned,
    /// The addresses of the service's IPFS nodes that will fetch the data.
    #[serde(default)]
    pub delegates: Vec<String>,
    #[serde(default)]
    info: Option<BTreeMap<String, serde_json::Value>>,
}

/// The object that a request pins.
#[derive(Debug, Clone, Deserialize)]
struct Pinned {
    cid: String,
    #[serde(default)]
    name: Option<String>,
    #[serde(default)]
    meta: Option<BTreeMap<String, serde_json::Value>>,
}

/// Progress of a pin request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// The service stores all of the data.
    Pinned,
    /// Pinning is queued or in progress.
    Pending,
    /// The service failed to pin the data.
    Failed,
}

impl Request {
    pub fn state(&self) -> State {
        match self.status.as_str() {
            "pinned" => State::Pinned,
            "failed" => State::Failed,
            // `queued`, `pinning` or an unrecognized status: the outcome is not known yet.
            _ => State::Pending,
        }
    }

    pub fn cid(&self) -> Option<Cid> {
        self.pin.cid.parse().ok()
    }

    pub fn name(&self) -> &str {
        self.pin.name.as_deref().unwrap_or_default()
    }

    /// Returns the block length, if the service preserved the pin's metadata.
    pub fn length(&self) -> Option<u64> {
        self.pin.meta.as_ref()?.get(LENGTH)?.as_str()?.parse().ok()
    }

    /// Returns the service's human-readable status details, or an empty string.
    pub fn details(&self) -> String {
        let info = self.info.as_ref();
        let reported = info.and_then(|info| info.get("status_details")?.as_str());
        reported.unwrap_or_default().to_owned()
    }

    /// Returns the creation time in nanoseconds since the Unix epoch.
    fn created(&self) -> Option<i64> {
        parse_timestamp(&self.created)
    }
}

/// The response to a listing of pin requests.
#[derive(Deserialize)]
struct Listed {
    /// Total number of matches, including those beyond this page.
    #[serde(default)]
    count: u64,
    #[serde(default)]
    results: Option<Vec<Request>>,
}

/// Parses an RFC 3339 timestamp with any UTC offset into nanoseconds since the Unix epoch.
fn parse_timestamp(text: &str) -> Option<i64> {
    // Find the sign of the UTC offset. The date takes the first ten characters, so its dashes are
    // skipped.
    let sign = text.char_indices().rfind(|(index, c)| *index > 10 && "+-".contains(*c));
    let (local_time, offset) = match sign {
        Some((index, _)) => text.split_at(index),
        None => (text.trim_end_matches(['Z', 'z']), ""),
    };
    let offset_seconds = parse_utc_offset(offset)?;

    let time = humantime::parse_rfc3339(&format!("{local_time}Z")).ok()?;
    Some(Timestamp::from_system(time).as_nanos() - offset_seconds * 1_000_000_000)
}

/// Parses an offset such as `-05:30` into seconds. An empty offset means UTC.
fn parse_utc_offset(offset: &str) -> Option<i64> {
    let Some((sign, rest)) = offset.split_at_checked(1) else { return Some(0) };
    let (hours, minutes) = rest.split_once(':')?;
    let seconds = hours.parse::<i64>().ok()? * 3600 + minutes.parse::<i64>().ok()? * 60;
    Some(if sign == "-" { -seconds } else { seconds })
}

fn format_timestamp(nanos: i64) -> String {
    let time = Timestamp::from_nanos(nanos.max(0)).to_system();
    humantime::format_rfc3339_nanos(time).to_string()
}

/// A pin request in a listing.
pub(super) struct ListedPin {
    /// The creation time in nanoseconds since the Unix epoch.
    pub created: i64,
    pub holder: Cid,
    pub request: Request,
}

/// The pin requests of one time window, ordered by creation time and CID.
struct Window {
    pins: Vec<ListedPin>,
    /// Whether the response held every match.
    is_complete: bool,
}

/// Selects the pin requests to list.
pub(super) struct Filter<'w> {
    pub name: &'w str,
    /// The comparison for `name`: `exact` or `partial`.
    pub matching: &'static str,
    /// The statuses to include, separated by commas.
    pub status: &'static str,
}

impl PinningBackend {
    /// Creates a pin request for `holder`.
    pub(super) async fn request_pin(
        &self,
        holder: &Cid,
        name: &str,
        len: Option<u64>,
    ) -> Result<Request> {
        let origins = self.origins().await;
        let meta = len.map(|len| (LENGTH, len.to_string())).into_iter().collect();
        let new_pin = NewPin { cid: holder.to_string(), name, origins: &origins, meta };
        let request: Request = self.rpc.post_json("pins", &new_pin).await?.json().await?;
        if request.cid().as_ref() != Some(holder) {
            let message = format!(
                "{}: requested a pin of {holder}, but the service reports {}",
                self.rpc.location(),
                request.pin.cid.escape_debug()
            );
            return Err(BackendError::new(ErrorKind::Other, message));
        }

        Ok(request)
    }

    /// Deletes a failed pin request and creates a new one.
    ///
    /// Avoids the replace call (`POST /pins/{requestid}`): on services whose request ID is the CID,
    /// such as IPFS Cluster, it removes the pin that it has just created.
    pub(super) async fn retry_pin(
        &self,
        failed: &Request,
        holder: &Cid,
        name: &str,
        len: Option<u64>,
    ) -> Result<Request> {
        self.delete_request(failed).await?;
        self.request_pin(holder, name, len).await
    }

    async fn fetch_pins(&self, arguments: &[(&str, &str)]) -> Result<Listed> {
        let response = self.rpc.request(Method::GET, "pins", arguments).await?;
        let text = response.whole(RESPONSE_MAX).await?;
        serde_json::from_slice(&text).map_err(|error| {
            let message = format!(
                "{} sent a response that is not valid for a pinning service ({error})",
                self.rpc.location()
            );
            BackendError::new(ErrorKind::Other, message)
        })
    }

    /// Returns the pin requests for each of `holders`, regardless of name or status.
    pub(super) async fn requests_for(&self, holders: &[Cid]) -> Result<HashMap<Cid, Vec<Request>>> {
        let mut by_holder: HashMap<Cid, Vec<Request>> = HashMap::new();
        for chunk in holders.chunks(CIDS_PER_REQUEST) {
            let cids = chunk.iter().map(Cid::to_string).collect::<Vec<_>>().join(",");
            let limit = LIST_LIMIT.to_string();
            let arguments =
                [("cid", cids.as_str()), ("status", ALL_STATUSES), ("limit", limit.as_str())];
            let Listed { count, results } = self.fetch_pins(&arguments).await?;
            let results = results.unwrap_or_default();
            if count > results.len() as u64 {
                let message = format!(
                    "{} returned only {} of {count} requests for {} pins; the status of the rest \
                     is unknown",
                    self.rpc.location(),
                    results.len(),
                    chunk.len()
                );
                return Err(BackendError::new(ErrorKind::Other, message));
            }

            for request in results {
                if let Some(holder) = request.cid()
                    && chunk.contains(&holder)
                {
                    by_holder.entry(holder).or_default().push(request);
                }
            }
        }

        Ok(by_holder)
    }

    /// Deletes a pin request. Succeeds if it does not exist.
    pub(super) async fn delete_request(&self, request: &Request) -> Result<()> {
        let path = request_path(&request.requestid);
        match self.rpc.request(Method::DELETE, &path, &[]).await {
            Ok(response) => response.whole(ACKNOWLEDGEMENT_MAX).await.map(drop),
            Err(error) if is_absent(&error) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Lists the pin requests created at or after `from`, ordered by creation time and CID. Keeps
    /// those that `should_include` accepts, and stops once it has more than `max`.
    ///
    /// A service reports the total count but returns only the newest matches, or an arbitrary
    /// subset (IPFS Cluster). The time window is therefore halved until one response covers it
    /// completely.
    pub(super) async fn list_from(
        &self,
        filter: &Filter<'_>,
        from: i64,
        max: usize,
        mut should_include: impl FnMut(i64, &Cid) -> bool,
    ) -> Result<Vec<ListedPin>> {
        let tomorrow = SystemTime::now() + Duration::from_hours(24);
        let end = Timestamp::from_system(tomorrow).as_nanos();
        let mut low = from;
        let mut width = end.saturating_sub(from).max(WINDOW_MIN_NANOS);
        let mut pins = Vec::new();
        while low < end {
            let high = low.saturating_add(width);
            let window = self.list_between(filter, low, high).await?;
            if window.is_complete {
                pins.extend(
                    window.pins.into_iter().filter(|pin| should_include(pin.created, &pin.holder)),
                );
                if pins.len() > max {
                    break;
                }
                low = high;
                width = width.saturating_mul(2);
            } else if width <= WINDOW_MIN_NANOS {
                let message = format!(
                    "{} has more than {LIST_LIMIT} pins created at {}, so they cannot be paged \
                     by time",
                    self.rpc.location(),
                    format_timestamp(low)
                );
                return Err(BackendError::new(ErrorKind::Unsupported, message));
            } else {
                width = (width / 2).max(WINDOW_MIN_NANOS);
            }
        }

        Ok(pins)
    }

    /// Lists the pin requests created in `low..high`, as far as one response holds them.
    async fn list_between(&self, filter: &Filter<'_>, low: i64, high: i64) -> Result<Window> {
        debug_assert!(low < high, "the time window is empty");

        let after = format_timestamp(low - WINDOW_MARGIN_NANOS);
        let before = format_timestamp(high.saturating_add(WINDOW_MARGIN_NANOS));
        let limit = LIST_LIMIT.to_string();
        let arguments = [
            ("name", filter.name),
            ("match", filter.matching),
            ("status", filter.status),
            ("after", &after),
            ("before", &before),
            ("limit", &limit),
        ];

        let Listed { count, results } = self.fetch_pins(&arguments).await?;
        let results = results.unwrap_or_default();
        let is_complete = count <= results.len() as u64;
        let mut pins = Vec::new();
        for request in results {
            let Some(created) = request.created() else {
                let message = format!(
                    "{} returned an invalid pin timestamp (`{}`), so its pins cannot be listed",
                    self.rpc.location(),
                    request.created.escape_debug()
                );
                return Err(BackendError::new(ErrorKind::Other, message));
            };

            if (low..high).contains(&created)
                && let Some(holder) = request.cid()
            {
                pins.push(ListedPin { created, holder, request });
            }
        }

        pins.sort_by_key(|pin| (pin.created, pin.holder.to_bytes()));
        Ok(Window { pins, is_complete })
    }
}

fn request_path(requestid: &str) -> String {
    format!("pins/{}", utf8_percent_encode(requestid, PATH_SEGMENT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_timestamps_with_any_offset() {
        let zero = 1_595_871_148_000_000_000;
        for (text, nanos) in [
            ("2020-07-27T17:32:28Z", zero),
            ("2020-07-27T17:32:28.276Z", zero + 276_000_000),
            ("2020-07-27T17:32:28.000000007Z", zero + 7),
            ("2020-07-27T19:32:28+02:00", zero),
            ("2020-07-27T12:02:28-05:30", zero),
        ] {
            assert_eq!(parse_timestamp(text), Some(nanos), "{text}");
        }

        for bad in ["", "yesterday", "2020-07-27", "2020-07-27T17:32:28+2"] {
            assert_eq!(parse_timestamp(bad), None, "{bad}");
        }
        assert_eq!(format_timestamp(zero + 7), "2020-07-27T17:32:28.000000007Z");
    }

    #[test]
    fn parses_pin_status_per_specification() {
        let text = r#"{"requestid":"a b/c","status":"queued","created":"2020-07-27T17:32:28Z",
            "pin":{"cid":"bafkqaaa","name":"x","origins":[],"meta":{"cairn-length":"7"}},
            "delegates":["/ip4/1.2.3.4/tcp/4001/p2p/x"],"info":{"status_details":"waits"}}"#;
        let mut request: Request = serde_json::from_str(text).unwrap();
        assert_eq!((request.state(), request.length()), (State::Pending, Some(7)));
        assert_eq!((request.name(), request.details().as_str()), ("x", "waits"));
        assert_eq!(request_path(&request.requestid), "pins/a%20b%2Fc");

        for (status, state) in
            [("pinning", State::Pending), ("pinned", State::Pinned), ("failed", State::Failed)]
        {
            status.clone_into(&mut request.status);
            assert_eq!(request.state(), state);
        }

        let bare = r#"{"requestid":"1","status":"pinned","pin":{"cid":"x"}}"#;
        let bare: Request = serde_json::from_str(bare).unwrap();
        assert_eq!((bare.cid(), bare.length(), bare.created()), (None, None, None));
    }
}
