//! Reads and writes `history.parquet`, which holds the volume's metrics over time.
//!
//! A *series* is one metric, for one backend or for the whole volume, kept at several resolutions.
//! Each row of the file is one *point* of a series: the mean of the samples in `step_s` seconds.
//! The columns are described in `src/docs/reference/formats.md`, "Volume folder".

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use arrow_array::builder::{
    Float64Builder, StringBuilder, TimestampMicrosecondBuilder, UInt32Builder,
};
use arrow_array::cast::AsArray;
use arrow_array::types::{Float64Type, TimestampMicrosecondType, UInt32Type};
use arrow_array::{Array, ArrayRef, RecordBatch};
use arrow_schema::{DataType, Field, Schema, TimeUnit};
use cairnfs_base::runtime::{if_exists, replace_file_with};
use parquet::arrow::ArrowWriter;
use parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;
use parquet::basic::{Compression, ZstdLevel};
use parquet::file::metadata::KeyValue;
use parquet::file::properties::WriterProperties;

use super::metric::Metric;
use super::{Point, RESOLUTIONS, Resolution, Series, SeriesKey};
use crate::error::{MetadataError, Result};

/// The newest format of the file.
const FORMAT: u32 = 1;
/// The footer key that holds the format version.
const FORMAT_KEY: &str = "cairn.format";
/// The permissions of a new file, before the umask is applied. A replaced file keeps its own.
const FILE_MODE: u32 = 0o666;
const MICROS_PER_SECOND: i64 = 1_000_000;

fn file_error(error: impl std::fmt::Display) -> MetadataError {
    MetadataError::Checkpoint(format!("history.parquet: {error}"))
}

fn schema() -> Arc<Schema> {
    const REQUIRED: bool = false;
    const NULLABLE: bool = true;

    let time = DataType::Timestamp(TimeUnit::Microsecond, Some("UTC".into()));
    Arc::new(Schema::new(vec![
        Field::new("metric", DataType::Utf8, REQUIRED),
        Field::new("backend", DataType::Utf8, NULLABLE),
        Field::new("step_s", DataType::UInt32, REQUIRED),
        Field::new("time", time, REQUIRED),
        Field::new("value", DataType::Float64, REQUIRED),
        Field::new("samples", DataType::UInt32, REQUIRED),
    ]))
}

/// Encodes the points of one series at one resolution, whose intervals last `step` seconds.
fn encode_batch((metric, backend): &SeriesKey, step: i64, points: &[Point]) -> Result<RecordBatch> {
    let mut metrics = StringBuilder::new();
    let mut backends = StringBuilder::new();
    let mut steps = UInt32Builder::new();
    let mut times = TimestampMicrosecondBuilder::new().with_timezone("UTC");
    let mut values = Float64Builder::new();
    let mut samples = UInt32Builder::new();
    for point in points {
        metrics.append_value(metric.as_str());
        backends.append_option(Some(backend).filter(|backend| !backend.is_empty()));
        steps.append_value(u32::try_from(step).unwrap_or(u32::MAX));
        times.append_value(point.start.saturating_mul(MICROS_PER_SECOND));
        values.append_value(point.mean());
        samples.append_value(point.count);
    }

    let columns: Vec<ArrayRef> = vec![
        Arc::new(metrics.finish()),
        Arc::new(backends.finish()),
        Arc::new(steps.finish()),
        Arc::new(times.finish()),
        Arc::new(values.finish()),
        Arc::new(samples.finish()),
    ];
    RecordBatch::try_new(schema(), columns).map_err(file_error)
}

/// Atomically replaces the file.
pub(super) fn write(path: &Path, series_by_key: &BTreeMap<SeriesKey, Series>) -> Result<()> {
    let format = KeyValue::new(FORMAT_KEY.to_owned(), FORMAT.to_string());
    let properties = WriterProperties::builder()
        .set_compression(Compression::ZSTD(ZstdLevel::default()))
        .set_key_value_metadata(Some(vec![format]))
        .build();

    replace_file_with(path, FILE_MODE, |out| {
        let mut writer =
            ArrowWriter::try_new(out, schema(), Some(properties)).map_err(file_error)?;
        for (key, series) in series_by_key {
            for (points, Resolution { step, .. }) in series.iter().zip(RESOLUTIONS) {
                let points: Vec<Point> = points.iter().copied().collect();
                writer.write(&encode_batch(key, step, &points)?).map_err(file_error)?;
            }
        }
        writer.close().map(drop).map_err(file_error)
    })
}

/// Reads all series, or none if the file does not exist. Unknown resolutions and metrics are
/// skipped.
pub(super) fn read(path: &Path) -> Result<BTreeMap<SeriesKey, Series>> {
    let Some(file) = if_exists(File::open(path))? else { return Ok(BTreeMap::new()) };
    let builder = ParquetRecordBatchReaderBuilder::try_new(file).map_err(file_error)?;
    let pairs = builder.metadata().file_metadata().key_value_metadata();
    let format = pairs.into_iter().flatten().find(|pair| pair.key == FORMAT_KEY);
    let format: u32 = format
        .and_then(|pair| pair.value.as_deref()?.parse().ok())
        .ok_or_else(|| file_error("the format version is missing"))?;
    if format > FORMAT {
        return Err(MetadataError::TooNew { found: format, supported: FORMAT });
    }

    let mut series_by_key = BTreeMap::new();
    for batch in builder.build().map_err(file_error)? {
        add_batch(&batch.map_err(file_error)?, &mut series_by_key)
            .ok_or_else(|| file_error("a column is missing"))?;
    }
    Ok(series_by_key)
}

/// Adds the points of a batch to their series. Returns `None` if a column is missing.
fn add_batch(batch: &RecordBatch, series_by_key: &mut BTreeMap<SeriesKey, Series>) -> Option<()> {
    let metrics = batch.column_by_name("metric")?.as_string_opt::<i32>()?;
    let backends = batch.column_by_name("backend")?.as_string_opt::<i32>()?;
    let steps = batch.column_by_name("step_s")?.as_primitive_opt::<UInt32Type>()?;
    let times = batch.column_by_name("time")?.as_primitive_opt::<TimestampMicrosecondType>()?;
    let values = batch.column_by_name("value")?.as_primitive_opt::<Float64Type>()?;
    let samples = batch.column_by_name("samples")?.as_primitive_opt::<UInt32Type>()?;
    for row in 0..batch.num_rows() {
        let step = i64::from(steps.value(row));
        let level = RESOLUTIONS.iter().position(|resolution| resolution.step == step);
        let Some(level) = level else { continue };
        let Some(metric) = Metric::from_name(metrics.value(row)) else { continue };

        let backend = if backends.is_null(row) { "" } else { backends.value(row) };
        let count = samples.value(row);
        let sum = values.value(row) * f64::from(count);
        let start = times.value(row).div_euclid(MICROS_PER_SECOND);
        let series: &mut Series = series_by_key.entry((metric, backend.to_owned())).or_default();
        series[level].push_back(Point { start, sum, count });
    }

    Some(())
}
