//! The page that shows the nodes of a cluster, or the lag of a follower.

use cairnfs_base::types::path_in_url;
use cairnfs_volume::protocol::operations::status::cluster::{
    ClusterNode, ClusterRole, ClusterStatus, GetCluster, LeaveCluster, NodeState, PromoteNode,
};
use cairnfs_volume::protocol::operations::status::report::GetStatus;
use cairnfs_volume::protocol::operations::status::safety::lag_text;
use maud::{Markup, html};

use crate::api::auth::Role;
use crate::api::dashboard::components::{
    badge, button, cell, confirm_or_cancel, head, number, sentence, volume_style,
};
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::response::{FormResult, Page};
use crate::api::dashboard::view::View;

/// Serves `GET /cluster`, or with `promote=NAME` the form that confirms a handover.
pub(crate) async fn cluster(view: View, query: Fields) -> Page {
    if let Some(node) = query.raw("promote") {
        view.caller.need(Role::Admin)?;
        return Ok(view.page("Cluster", &promote_form(node)));
    }

    let content = if let Some(status) = view.call(GetCluster {}).await? {
        cluster_overview(&status, view.may(Role::Admin))
    } else if let Some(following) = view.call(GetStatus {}).await?.safety.following {
        html! {
            p { "This mount follows another machine, without a cluster. It is " (following) "." }
            @if let Some(problem) = &following.problem { p.notice.warn { (sentence(problem)) } }
        }
    } else {
        html! {
            p.empty {
                "This volume is mounted on its own. To share it between machines, mount it with "
                code { "--cluster" } "."
            }
        }
    };

    let body = html! {
        h1 { "Cluster" }
        p.quiet { "Every node of a cluster can read the volume. One of them, the leader, writes." }
        div #cluster data-live { (content) }
    };
    Ok(view.page("Cluster", &body))
}

/// Renders the leader, the table of nodes and any warnings about them.
fn cluster_overview(status: &ClusterStatus, can_change: bool) -> Markup {
    let columns = ["Node", "Role", "State", "Health", "Can lead", "#Lag", "#Epoch", "#Actions"];
    let column_count = if can_change { columns.len() } else { columns.len() - 1 };
    html! {
        @if let Some(leader) = &status.leader {
            p {
                "Cluster " strong { (status.name) } " is led by " strong { (leader) }
                ", in epoch " (status.epoch) "."
            }
        } @else {
            p.notice.bad { "Cluster " (status.name) " has no leader, so no node can write." }
        }
        @for text in [status.stores_sentence(), status.failover_sentence()].iter().flatten() {
            @if status.successors().is_empty() { p.notice.warn { (text) } } @else { p { (text) } }
        }
        @if let Some(error) = &status.etcd_error {
            p.notice.bad { "This node holds no lease. " (sentence(error)) }
        }
        table.files {
            (head(&columns[..column_count]))
            tbody {
                @for node in &status.nodes { (node_row(node, node.id == status.node, can_change)) }
            }
        }
        @for node in &status.nodes {
            @for remark in node.remarks() {
                p.notice.warn { strong { (node.id) ": " } (sentence(&remark)) }
            }
        }
    }
}

fn node_row(node: &ClusterNode, is_this_node: bool, can_change: bool) -> Markup {
    let style = match node.state {
        NodeState::Leader => "good",
        NodeState::Follower => "plain",
        NodeState::Standby => "warn",
        NodeState::Unreachable | NodeState::Down => "bad",
    };

    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "–".to_owned());
    let lag = if node.state == NodeState::Leader { None } else { node.lag_ms.map(lag_text) };
    html! {
        tr {
            th scope="row" { (node.id) @if is_this_node { " " span.quiet { "(this node)" } } }
            (cell("Role", node.role.as_str()))
            (cell("State", badge(style, node.state.as_str())))
            (cell("Health", html! {
                @if let Some(health) = node.health { (volume_style(health)) } @else { "–" }
            }))
            (cell("Can lead", node.can_lead_text()))
            (number("Lag", or_dash(lag)))
            (number("Epoch", or_dash(node.epoch.map(|epoch| epoch.to_string()))))
            @if can_change { (number("", node_action(node))) }
        }
    }
}

/// Renders the link that promotes a follower, or the button that removes a node that is down. A
/// leecher only reads, so it cannot be promoted.
fn node_action(node: &ClusterNode) -> Markup {
    html! {
        @if node.state == NodeState::Follower && node.role != ClusterRole::Leecher {
            a href={ "/cluster?promote=" (path_in_url(node.id.as_bytes())) }
                aria-label={ "Promote " (node.id) } { "Promote" }
        } @else if node.state == NodeState::Down {
            form method="post" action="/cluster" {
                input type="hidden" name="node" value=(node.id);
                (button("remove", "Remove"))
            }
        }
    }
}

fn promote_form(node: &str) -> Markup {
    html! {
        nav.way aria-label="Cluster" { a href="/cluster" { "All nodes" } }
        h1 { "Make " (node) " the leader?" }
        p {
            "The current leader uploads all of its changes first, so nothing is lost. "
            "Programs that write to its mount then get an error."
        }
        form method="post" action="/cluster" {
            input type="hidden" name="node" value=(node);
            (confirm_or_cancel("promote", "Promote", "/cluster"))
        }
    }
}

/// Handles `POST /cluster`.
pub(crate) async fn change(view: View, fields: Fields) -> FormResult {
    let node = Some(fields.value("node").to_owned());
    match fields.value("do") {
        "promote" => view.change(PromoteNode { node, force: false }, "/cluster").await,
        "remove" => view.change(LeaveCluster { node }, "/cluster").await,
        _ => Err(fields.unknown()),
    }
}
