//! Archive tests. Many archives are assembled byte by byte, so that the reader is not tested only
//! against the writer.

mod build;
mod damage;
mod folder;
mod limits;
mod metadata;
mod plan;
mod round_trip;
