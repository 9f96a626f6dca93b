//! Reads and writes event files, into which the event log moves (*seals*) its older events.
//!
//! Each is an immutable Parquet file named `events-<first>-<last>.parquet`, with 20-digit event
//! numbers. The columns are described in `src/docs/reference/formats.md`, "Event files".
//!
//! The footer of a file holds a [`Summary`] of its events, so that a query can skip the file
//! without decoding any row.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use arrow_array::builder::{StringBuilder, TimestampMicrosecondBuilder, UInt64Builder};
use arrow_array::cast::AsArray;
use arrow_array::types::{TimestampMicrosecondType, UInt64Type};
use arrow_array::{Array, ArrayRef, ArrowPrimitiveType, PrimitiveArray, RecordBatch, StringArray};
use arrow_schema::{DataType, Field, Schema, TimeUnit};
use cairnfs_base::runtime::replace_file_with;
use cairnfs_base::types::Timestamp;
use parquet::arrow::arrow_reader::{
    ArrowReaderMetadata, ArrowReaderOptions, ParquetRecordBatchReaderBuilder,
};
use parquet::arrow::{ArrowWriter, ProjectionMask};
use parquet::basic::{Compression, ZstdLevel};
use parquet::file::metadata::KeyValue;
use parquet::file::properties::WriterProperties;

use super::kind::Severity;
use super::query::{EventQuery, NumberedEvent};
use super::record::EventRecord;
use crate::error::{MetadataError, Result};

/// The newest format of an event file.
const FORMAT: u32 = 1;
/// Rows decoded per batch.
const BATCH_ROWS: usize = 8192;
/// The number of digits of an event number in a file name.
const NUMBER_DIGITS: usize = 20;
/// The permissions of a new file, before the umask is applied.
const FILE_MODE: u32 = 0o666;
const MICROS_PER_SECOND: i64 = 1_000_000;
const NANOS_PER_MICRO: u32 = 1000;

/// A sealed event file, as identified by its name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct EventFile {
    /// Number of its first event.
    pub first: u64,
    /// Number of its last event.
    pub last: u64,
    /// File size in bytes.
    pub bytes: u64,
}

/// A summary of a file's events, which lets queries skip the file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Summary {
    pub kinds: BTreeSet<String>,
    /// The backend ids, including the empty string if some event has no backend.
    pub backends: BTreeSet<String>,
    pub max_severity: Severity,
    pub earliest: Timestamp,
    pub latest: Timestamp,
}

impl EventFile {
    /// Returns the file name in `events/`. Backends store it without the extension.
    #[must_use]
    pub fn name(&self) -> String {
        format!("events-{:020}-{:020}.parquet", self.first, self.last)
    }

    /// Parses a file name, or returns `None` if it is not the name of an event file.
    #[must_use]
    pub fn from_name(name: &str, bytes: u64) -> Option<Self> {
        let numbers = name.strip_prefix("events-")?.strip_suffix(".parquet")?;
        let (first, last) = numbers.split_once('-')?;
        if first.len() != NUMBER_DIGITS || last.len() != NUMBER_DIGITS {
            return None;
        }
        let first = first.parse().ok()?;
        let last = last.parse().ok()?;
        (first <= last).then_some(Self { first, last, bytes })
    }
}

fn write_error(error: impl std::fmt::Display) -> MetadataError {
    MetadataError::Checkpoint(format!("cannot write an event file: {error}"))
}

fn damaged(path: &Path, reason: impl std::fmt::Display) -> MetadataError {
    MetadataError::Checkpoint(format!(
        "{} is damaged: {reason}; a backend may have an intact copy under volumes/*/events-*",
        path.display()
    ))
}

fn schema() -> Arc<Schema> {
    const REQUIRED: bool = false;
    const NULLABLE: bool = true;

    let time = DataType::Timestamp(TimeUnit::Microsecond, Some("UTC".into()));
    Arc::new(Schema::new(vec![
        Field::new("number", DataType::UInt64, REQUIRED),
        Field::new("time", time, REQUIRED),
        Field::new("kind", DataType::Utf8, REQUIRED),
        Field::new("severity", DataType::Utf8, REQUIRED),
        Field::new("subject", DataType::Utf8, REQUIRED),
        Field::new("backend", DataType::Utf8, NULLABLE),
        Field::new("count", DataType::UInt64, REQUIRED),
        Field::new("detail", DataType::Utf8, REQUIRED),
    ]))
}

fn to_micros(time: Timestamp) -> i64 {
    let fraction = i64::from(time.nanoseconds / NANOS_PER_MICRO);
    time.seconds.saturating_mul(MICROS_PER_SECOND).saturating_add(fraction)
}

fn from_micros(micros: i64) -> Timestamp {
    let fraction = u32::try_from(micros.rem_euclid(MICROS_PER_SECOND)).unwrap_or(0);
    Timestamp {
        seconds: micros.div_euclid(MICROS_PER_SECOND),
        nanoseconds: fraction * NANOS_PER_MICRO,
    }
}

fn summarize(events: &[NumberedEvent]) -> Summary {
    let records = || events.iter().map(|numbered| &numbered.event);
    // Truncate to microseconds, the precision of the stored rows.
    let times = || records().map(|event| from_micros(to_micros(event.at)));
    Summary {
        kinds: records().map(|event| event.kind.clone()).collect(),
        backends: records().map(|event| event.backend.clone()).collect(),
        max_severity: records().map(|event| event.severity).max().unwrap_or_default(),
        earliest: times().min().unwrap_or_default(),
        latest: times().max().unwrap_or_default(),
    }
}

fn encode_batch(events: &[NumberedEvent]) -> Result<RecordBatch> {
    let texts = |field: &dyn Fn(&EventRecord) -> &str| -> ArrayRef {
        let mut column = StringBuilder::new();
        events.iter().for_each(|numbered| column.append_value(field(&numbered.event)));
        Arc::new(column.finish())
    };

    let mut numbers = UInt64Builder::new();
    let mut times = TimestampMicrosecondBuilder::new().with_timezone("UTC");
    let mut counts = UInt64Builder::new();
    let mut backends = StringBuilder::new();
    for NumberedEvent { number, event } in events {
        numbers.append_value(*number);
        times.append_value(to_micros(event.at));
        counts.append_value(event.count);
        backends.append_option(Some(&event.backend).filter(|backend| !backend.is_empty()));
    }

    let columns: Vec<ArrayRef> = vec![
        Arc::new(numbers.finish()),
        Arc::new(times.finish()),
        texts(&|event| &event.kind),
        texts(&|event| event.severity.as_str()),
        texts(&|event| &event.subject),
        Arc::new(backends.finish()),
        Arc::new(counts.finish()),
        texts(&|event| &event.detail),
    ];
    RecordBatch::try_new(schema(), columns).map_err(write_error)
}

/// Durably writes `events`, which must be sorted by number, to a new file in `dir`. Returns `None`
/// if there are no events.
pub(super) fn write(dir: &Path, events: &[NumberedEvent]) -> Result<Option<EventFile>> {
    let Some(first) = events.first() else { return Ok(None) };
    let last = events.last().unwrap_or(first);
    let mut file = EventFile { first: first.number, last: last.number, bytes: 0 };
    let properties = writer_properties(&summarize(events));

    let path = dir.join(file.name());
    replace_file_with(&path, FILE_MODE, |out| {
        let mut writer =
            ArrowWriter::try_new(out, schema(), Some(properties)).map_err(write_error)?;
        writer.write(&encode_batch(events)?).map_err(write_error)?;
        file.bytes = writer.into_inner().map_err(write_error)?.metadata()?.len();
        Ok(Some(file))
    })
}

/// Returns the settings of an event file, with `summary` in its footer.
fn writer_properties(summary: &Summary) -> WriterProperties {
    let join = |set: &BTreeSet<String>| set.iter().cloned().collect::<Vec<_>>().join(",");
    let pair = |key: &str, value: String| KeyValue::new(key.to_owned(), value);
    WriterProperties::builder()
        .set_compression(Compression::ZSTD(ZstdLevel::default()))
        .set_key_value_metadata(Some(vec![
            pair("cairn.format", FORMAT.to_string()),
            pair("cairn.table", "events".into()),
            pair("cairn.kinds", join(&summary.kinds)),
            pair("cairn.backends", join(&summary.backends)),
            pair("cairn.most_severe", summary.max_severity.as_str().into()),
            pair("cairn.earliest_us", to_micros(summary.earliest).to_string()),
            pair("cairn.latest_us", to_micros(summary.latest).to_string()),
        ]))
        .build()
}

/// Reads the summary from a file's footer.
pub(super) fn read_summary(path: &Path) -> Result<Summary> {
    let metadata = ArrowReaderMetadata::load(&File::open(path)?, ArrowReaderOptions::default())
        .map_err(|e| damaged(path, e))?;
    let pairs = metadata.metadata().file_metadata().key_value_metadata();
    let value = |key: &str| {
        let found = pairs.into_iter().flatten().find(|pair| pair.key == key);
        found
            .and_then(|pair| pair.value.clone())
            .ok_or_else(|| damaged(path, format!("{key} is missing")))
    };
    let format: u32 = value("cairn.format")?.parse().map_err(|e| damaged(path, e))?;
    if format > FORMAT {
        return Err(MetadataError::TooNew { found: format, supported: FORMAT });
    }

    let parse_set = |text: String| text.split(',').map(str::to_owned).collect();
    let time = |key| value(key)?.parse().map(from_micros).map_err(|e| damaged(path, e));
    Ok(Summary {
        kinds: parse_set(value("cairn.kinds")?),
        backends: parse_set(value("cairn.backends")?),
        // Treat an unknown severity from a newer version as the highest, so that the file is not
        // skipped.
        max_severity: Severity::from_name(&value("cairn.most_severe")?).unwrap_or(Severity::Alarm),
        earliest: time("cairn.earliest_us")?,
        latest: time("cairn.latest_us")?,
    })
}

impl Summary {
    /// Returns false if no event in the file can match `query`.
    pub fn may_match(&self, query: &EventQuery) -> bool {
        self.kinds.iter().any(|kind| query.matches_kind(kind))
            && query.severity.is_none_or(|minimum| self.max_severity >= minimum)
            && query.backend.as_ref().is_none_or(|backend| self.backends.contains(backend))
            && query.since.is_none_or(|since| self.latest >= since)
            && query.until.is_none_or(|until| self.earliest <= until)
    }
}

fn string_column<'b>(batch: &'b RecordBatch, name: &str) -> Option<&'b StringArray> {
    batch.column_by_name(name)?.as_string_opt::<i32>()
}

fn primitive_column<'b, T: ArrowPrimitiveType>(
    batch: &'b RecordBatch,
    name: &str,
) -> Option<&'b PrimitiveArray<T>> {
    batch.column_by_name(name)?.as_primitive_opt()
}

/// The columns to decode from a file.
#[derive(Clone, Copy)]
enum Columns {
    All,
    SubjectOnly,
}

fn read_batches(
    path: &Path,
    columns: Columns,
) -> Result<impl Iterator<Item = Result<RecordBatch>> + use<>> {
    let file = File::open(path)?;
    let builder = ParquetRecordBatchReaderBuilder::try_new(file).map_err(|e| damaged(path, e))?;
    let mask = match columns {
        Columns::SubjectOnly => ProjectionMask::columns(builder.parquet_schema(), ["subject"]),
        Columns::All => ProjectionMask::all(),
    };
    let reader = builder.with_projection(mask).with_batch_size(BATCH_ROWS).build();
    let reader = reader.map_err(|e| damaged(path, e))?;
    let path = path.to_owned();
    Ok(reader.map(move |batch| batch.map_err(|e| damaged(&path, e))))
}

fn decode_batch(path: &Path, batch: &RecordBatch) -> Result<Vec<NumberedEvent>> {
    let missing = || damaged(path, "a column is missing");
    let column = |name| string_column(batch, name).ok_or_else(missing);
    let numbers = primitive_column::<UInt64Type>(batch, "number").ok_or_else(missing)?;
    let counts = primitive_column::<UInt64Type>(batch, "count").ok_or_else(missing)?;
    let times = primitive_column::<TimestampMicrosecondType>(batch, "time").ok_or_else(missing)?;
    let kinds = column("kind")?;
    let severities = column("severity")?;
    let subjects = column("subject")?;
    let details = column("detail")?;
    let backends = column("backend")?;
    let event = |row: usize| NumberedEvent {
        number: numbers.value(row),
        event: EventRecord {
            at: from_micros(times.value(row)),
            kind: kinds.value(row).to_owned(),
            subject: subjects.value(row).to_owned(),
            detail: details.value(row).to_owned(),
            // An unknown severity from a newer version maps to `Notice`, so that it stays visible.
            severity: Severity::from_name(severities.value(row)).unwrap_or(Severity::Notice),
            backend: if backends.is_null(row) { "" } else { backends.value(row) }.to_owned(),
            count: counts.value(row),
        },
    };
    Ok((0..batch.num_rows()).map(event).collect())
}

/// Returns the events in a file that match `query`.
pub(super) fn read(path: &Path, query: &EventQuery) -> Result<Vec<NumberedEvent>> {
    if query.subject.is_some() && !has_matching_subject(path, query)? {
        return Ok(Vec::new());
    }

    let mut events = Vec::new();
    for batch in read_batches(path, Columns::All)? {
        let decoded = decode_batch(path, &batch?)?;
        events.extend(decoded.into_iter().filter(|numbered| {
            query.after.is_none_or(|after| numbered.number > after) && query.wants(&numbered.event)
        }));
    }
    Ok(events)
}

/// Returns whether the subject of any event matches `query`, without decoding the other columns.
fn has_matching_subject(path: &Path, query: &EventQuery) -> Result<bool> {
    let mut has_match = false;
    for batch in read_batches(path, Columns::SubjectOnly)? {
        let batch = batch?;
        let subjects =
            string_column(&batch, "subject").ok_or_else(|| damaged(path, "a column is missing"))?;
        has_match |= subjects.iter().flatten().any(|subject| query.matches_subject(subject));
    }
    Ok(has_match)
}

/// Reads an entire event file and verifies that it is intact and matches its name.
///
/// # Errors
/// Fails with `Io`, or with `Checkpoint` if the file is corrupt.
pub fn check_event_file(path: &Path) -> Result<EventFile> {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let bytes = std::fs::metadata(path)?.len();
    let file = EventFile::from_name(name, bytes)
        .ok_or_else(|| damaged(path, "invalid event file name"))?;
    check_events_of(path, &file)?;
    Ok(file)
}

/// Like [`check_event_file`], but verifies against `file` instead of the file name.
///
/// # Errors
/// Same as [`check_event_file`].
pub fn check_events_of(path: &Path, file: &EventFile) -> Result<()> {
    // The summary is read only to verify the footer.
    read_summary(path)?;
    let events = read(path, &EventQuery::default())?;
    let sorted = events.is_sorted_by(|a, b| a.number < b.number);
    let first = events.first().map(|event| event.number);
    let last = events.last().map(|event| event.number);
    if !sorted || first != Some(file.first) || last != Some(file.last) {
        return Err(damaged(path, "its events do not match its file name"));
    }
    Ok(())
}

/// Lists the event files in `dir`, oldest first. Temporary and unrelated files are ignored.
pub(super) fn list(dir: &Path) -> Result<Vec<EventFile>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        files.extend(EventFile::from_name(&name.to_string_lossy(), entry.metadata()?.len()));
    }
    files.sort();
    Ok(files)
}
