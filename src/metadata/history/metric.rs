//! The metrics that the history records, and their units.

/// The unit of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    /// A number of items.
    Count,
    /// A size in bytes.
    Bytes,
    /// A duration in milliseconds.
    Milliseconds,
    /// Calls per minute.
    PerMinute,
    /// Cost per month, in the currency of the backends' prices.
    PerMonth,
}

impl Unit {
    /// Returns the name used in JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Count => "count",
            Self::Bytes => "bytes",
            Self::Milliseconds => "ms",
            Self::PerMinute => "per_minute",
            Self::PerMonth => "per_month",
        }
    }
}

/// Declares each metric once: variant, stable name, unit, meaning.
macro_rules! metrics {
    ($($variant:ident, $name:literal, $unit:ident, $help:literal;)*) => {
        /// A metric recorded over time. Names are persisted and must never change.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Metric {
            $(#[doc = $help] $variant,)*
        }

        impl Metric {
            /// All metrics known to this version.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// Returns the name used in JSON and Parquet.
            #[must_use]
            pub fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// Returns the metric's unit.
            #[must_use]
            pub fn unit(self) -> Unit {
                match self { $(Self::$variant => Unit::$unit,)* }
            }

            /// Returns a human-readable description.
            #[must_use]
            pub fn help(self) -> &'static str {
                match self { $(Self::$variant => $help,)* }
            }
        }
    };
}

metrics! {
    Files, "files", Count, "files";
    FileBytes, "file_bytes", Bytes, "bytes of files";
    BelowMin, "below_min", Count, "contents with fewer copies than the minimum of their policies";
    BelowTarget, "below_target", Count, "contents with the minimum of copies and fewer than wanted";
    Queue, "queue", Count, "contents that wait for copies";
    BackendBytes, "backend_bytes", Bytes, "bytes of the volume at a backend";
    BackendFreeBytes, "backend_free_bytes", Bytes, "bytes that a backend has room for, where it says so";
    BackendReadMs, "backend_read_ms", Milliseconds, "how long a read at a backend takes, on average";
    BackendErrors, "backend_errors", PerMinute, "calls to a backend that failed";
    Cost, "cost", PerMonth, "what all copies cost, by the backends' prices";
}

impl Metric {
    /// Parses a name returned by [`Metric::as_str`]. Returns `None` for a metric from a newer
    /// version.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|metric| metric.as_str() == name)
    }
}
