//! The settings in a backend's URL that code outside its kind acts on.
//!
//! [`UrlOptions`] reads them from the URL's text alone, so it works even if this process does not
//! know the backend's kind.

use std::time::Duration;

use cairnfs_base::types::ByteSize;
use cairnfs_base::types::input::duration::parse_duration;
use cairnfs_base::types::input::timetable::Timetable;
use url::Url;

/// The parsed query of a URL. A field is named after its key, and `None` means that the key is
/// absent. `has_lock` and `has_domain` only record that `lock=` and `domain=` are present.
#[expect(clippy::struct_excessive_bools, reason = "each is a separate setting")]
#[derive(Default)]
pub struct UrlOptions {
    pub encrypt: Option<bool>,
    pub compress: Option<bool>,
    pub packs: Option<bool>,
    pub complete: Option<bool>,
    pub as_is: bool,
    pub read_only: bool,
    pub public: bool,
    pub versioned: bool,
    pub durable: bool,
    pub removable: bool,
    pub has_lock: bool,
    pub has_domain: bool,
    pub scrub_is_full: Option<bool>,
    pub scrub_budget: Option<ByteSize>,
    pub bandwidth: Option<Timetable>,
    /// How long a removable disk may stay unplugged before it is overdue.
    pub max_away: Option<Duration>,
    pub disk: Option<String>,
    pub endpoint: Option<String>,
}

impl UrlOptions {
    /// Reads a URL that was validated when it was added. Its kind need not be known here.
    pub fn of(url: &str) -> Self {
        let mut options = Self::default();
        for (key, value) in Url::parse(url).iter().flat_map(Url::query_pairs) {
            let is_on = matches!(&*value, "1" | "true" | "");
            match &*key {
                // If the key is repeated, a later `encrypt=0` does not turn encryption off.
                "encrypt" => options.encrypt = Some(is_on || options.is_encrypted()),
                "compress" => options.compress = Some(value == "zstd"),
                "packs" => options.packs = Some(value != "0"),
                "complete" => options.complete = Some(is_on),
                "as_is" => options.as_is |= is_on,
                "read_only" => options.read_only |= is_on,
                "public" => options.public = is_on,
                "versioned" => options.versioned = is_on,
                "durable" => options.durable = is_on,
                "removable" => options.removable = value == "1",
                "lock" => options.has_lock = true,
                "domain" => options.has_domain = true,
                "scrub" => options.scrub_is_full = Some(value == "full"),
                "scrub_budget" => options.scrub_budget = value.parse().ok(),
                "bandwidth" => options.bandwidth = value.parse().ok(),
                "max_away" => options.max_away = parse_duration(&value).ok(),
                "disk" => options.disk = Some(value.into()),
                "endpoint" => options.endpoint = Some(value.into()),
                _ => {}
            }
        }

        options
    }

    pub fn is_encrypted(&self) -> bool {
        self.encrypt == Some(true)
    }

    /// Returns whether new packs are compressed. That is the default for an encrypted backend.
    pub fn is_compressed(&self) -> bool {
        self.compress.unwrap_or(self.is_encrypted())
    }
}
