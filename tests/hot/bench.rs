//! Benchmarks of the hot paths.
//!
//! `cargo bench --bench hot` measures time with criterion. `hot count NAME` runs one path under
//! callgrind to count instructions, which `scripts/count` compares with a baseline. Unlike timings,
//! instruction counts are stable on shared machines.
#![expect(clippy::unwrap_used, reason = "a path that fails is not measured")]

mod paths;

use criterion::Criterion;

use self::paths::PATHS;

/// The function that callgrind measures (`--toggle-collect`), which excludes setup.
#[inline(never)]
fn counted(work: &mut dyn FnMut()) {
    work();
}

fn main() {
    let words: Vec<String> = std::env::args().skip(1).collect();
    match words.as_slice() {
        [word] if word == "names" => PATHS.iter().for_each(|(name, _)| println!("{name}")),
        [word, wanted] if word == "count" => {
            let Some((_, make)) = PATHS.iter().find(|(name, _)| name == wanted) else {
                eprintln!("`{wanted}` is no path: `names` lists them");
                std::process::exit(2);
            };
            let mut work = make();
            // Warm up, so that one-time initialization is not counted.
            work();
            counted(&mut *work);
        }
        _ => {
            let mut criterion = Criterion::default().configure_from_args();
            for (name, make) in PATHS {
                let mut work = make();
                criterion.bench_function(name, |bencher| bencher.iter(&mut *work));
            }
            criterion.final_summary();
        }
    }
}
