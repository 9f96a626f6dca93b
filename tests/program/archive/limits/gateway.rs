//! Tests gateway traversal of pathological DAGs, since a storage node serves any blocks it
//! receives.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::time::Duration;

use super::{Dag, shards, tower};
use crate::support::{World, http_client};

struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait().map(drop)).unwrap_or_default();
    }
}

#[test]
fn gateway_walks_do_not_expand_repeated_blocks() {
    let world = World::new();
    let mut dag = Dag::default();
    let mut serve = world.command(env!("CARGO_BIN_EXE_cairn"));
    serve.args(["--json", "serve", "--store", "store", "--listen", "127.0.0.1:0"]);
    let mut node = Running(serve.stdout(Stdio::piped()).spawn().unwrap());
    let line = BufReader::new(node.0.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    let said: serde_json::Value = serde_json::from_str(&line).unwrap();
    let url = said["url"].as_str().unwrap().replace("cairn://", "http://");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = http_client();
    let ask = |request: reqwest::RequestBuilder| {
        let request = request.timeout(Duration::from_mins(1));
        runtime.block_on(async { request.send().await?.error_for_status()?.bytes().await }).unwrap()
    };

    let x = dag.raw(b"x");
    let nothing = tower(&mut dag, b"", 16, 12);
    let gap = dag.file(&[(x, 1), (nothing, 0), (x, 1)]);
    let huge = tower(&mut dag, b"x", 16, 12);
    let hamt = shards(&mut dag, &[], 7);
    ask(client.post(format!("{url}/v1/blocks")).body(dag.car(&[gap])));
    for path in [
        format!("{gap}?format=car&entity-bytes=0:*"),
        format!("{huge}?format=car&entity-bytes=1:-2"),
        format!("{hamt}?format=car&dag-scope=entity"),
    ] {
        assert!(ask(client.get(format!("{url}/ipfs/{path}"))).len() < 100_000, "{path}");
    }
}
