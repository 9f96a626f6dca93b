//! The list of pins, with filters and bulk actions.
//!
//! A pin is the content of a file, identified by its CID. Identical files share one pin, and so
//! share their copies.
//!
//! The search box takes the start of a CID, a path or part of a name. The daemon filters pins by
//! CID or path. A name is looked up in the file tree first, and the pin of each match is then
//! requested by its path.

use std::cmp::Reverse;
use std::time::SystemTime;

use axum::response::IntoResponse;
use cairnfs_base::types::input::cid::is_cid_reference;
use cairnfs_base::types::input::duration::parse_duration;
use cairnfs_base::types::{ByteSize, Timestamp, path_in_url};
use cairnfs_volume::protocol::operations::pins::{ListPins, ListedPin, What};
use cairnfs_volume::protocol::operations::status::report::ListBackends;
use cairnfs_volume::protocol::operations::status::volume::Location;
use maud::{Markup, html};
use percent_encoding::percent_decode_str;

use super::files;
use crate::api::auth::Role;
use crate::api::dashboard::components::{
    button, bytes, cell, danger_button, head, number, pager, pin_name,
};
use crate::api::dashboard::copies::Outages;
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::input::Input;
use crate::api::dashboard::response::{FormResult, rejected};
use crate::api::dashboard::view::View;
use crate::api::error::{Problem, ProblemCode};

/// Number of pins per page.
const PAGE_SIZE: u16 = 100;
/// Maximum number of requests for one page. Each examines a few thousand pins.
const MAX_REQUESTS_PER_PAGE: usize = 25;

const FIND: Input = Input::new(
    "find",
    "Search",
    "Part of a name, a path that starts with /, or the start of a CID.",
);
const STATE: Input = Input::new("state", "State", "The number or condition of the copies.");
const BACKEND: Input = Input::new("backend", "Backend", "Only pins with a copy there.");
const MIN_SIZE: Input = Input::new("min_size", "Minimum size", "For example, 100 MB.");
const MAX_SIZE: Input = Input::new("max_size", "Maximum size", "For example, 1.5 GiB.");
const OLDER: Input =
    Input::new("older", "Older than", "Time since the data was first stored, such as 30d.");
const SORT: Input =
    Input::new("sort", "Sort by", "A search by name or path is sorted within each page.");
/// The filters in the collapsible section, which is open if one of them is in use.
const COLLAPSED_FILTERS: [&str; 5] = ["backend", "min_size", "max_size", "older", "sort"];

/// Value and label of each state filter.
const STATES: &[(&str, &str)] = &[
    ("", "Any state"),
    ("below_min", "Below minimum"),
    ("below_target", "Below target"),
    ("at_target", "At target"),
    ("over_max", "Above maximum"),
    ("verified", "With a verified copy"),
    ("claimed", "With an unverified copy"),
    ("stale", "With a copy overdue for verification"),
    ("corrupt", "With a corrupt copy"),
    ("lost", "With a lost copy"),
    ("sending", "Uploading"),
    ("queued", "Queued"),
    ("blocked", "Blocked"),
    ("draining", "Draining"),
];
const ORDERS: &[(&str, &str)] =
    &[("", "No order"), ("size", "Largest first"), ("age", "Oldest first")];

/// One page of results.
#[derive(Default)]
struct Matches {
    pins: Vec<ListedPin>,
    /// Paths of the folders whose names match the search.
    folders: Vec<String>,
    /// The cursor of the next page, if there is one.
    next: Option<String>,
}

/// Returns the value and label of each choice of a backend filter.
pub(super) fn backend_choices(backends: &[Location]) -> Vec<(&str, &str)> {
    let ids = backends.iter().map(|backend| (backend.id.as_str(), backend.id.as_str()));
    [("", "Any backend")].into_iter().chain(ids).collect()
}

/// Returns the value of a drop-down list. A value that is not among `choices` marks the field.
pub(super) fn parse_choice(
    fields: &mut Fields,
    name: &str,
    choices: &[(&str, &str)],
) -> Option<String> {
    fields.parse(name, |text| {
        let is_known = choices.iter().any(|(value, _)| *value == text);
        if is_known {
            Ok(text.to_owned())
        } else {
            Err(format!("`{text}` is not one of the choices"))
        }
    })
}

/// Converts all filters but the search term to a request.
fn parse_filters(fields: &mut Fields, backends: &[Location]) -> ListPins {
    let parse_size = |text: &str| text.parse::<ByteSize>().map(|ByteSize(bytes)| bytes);
    let min_size = fields.parse("min_size", parse_size);
    let max_size = fields.parse("max_size", parse_size);
    if let Some(min) = min_size
        && let Some(max) = max_size
        && min > max
    {
        fields.reject("max_size", "the maximum is smaller than the minimum");
    }

    let time_ago = |age| SystemTime::now().checked_sub(age).unwrap_or(SystemTime::UNIX_EPOCH);
    let until = fields.parse("older", parse_duration).map(time_ago);
    ListPins {
        state: parse_choice(fields, "state", STATES),
        backend: parse_choice(fields, "backend", &backend_choices(backends)),
        prefix: None,
        min_size,
        max_size,
        since_s: None,
        until_s: until.map(|time| Timestamp::from_system(time).seconds),
        sort: parse_choice(fields, "sort", ORDERS),
        limit: PAGE_SIZE,
        after: fields.non_empty("after"),
    }
}

/// Returns whether `text` is a CID, or begins like the CID of a file.
fn is_cid_prefix(text: &str) -> bool {
    // In base32, the CID of a raw block starts with `bafk`, and that of a UnixFS node with `bafy`.
    let is_base32 = text.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'2'..=b'7'));
    let has_file_prefix = text.starts_with("bafk") || text.starts_with("bafy");
    is_cid_reference(text) || (is_base32 && has_file_prefix)
}

/// Prepares a pin for display. Its path becomes one outside the snapshots if it has any, and its
/// file count becomes the number of its known paths that are outside the snapshots.
pub(super) fn with_current_path(mut pin: ListedPin) -> ListedPin {
    let is_current = |path: &&String| !files::is_in_snapshots(path.as_bytes());
    let paths = || pin.path.iter().chain(&pin.details.paths);
    let path = paths().find(is_current).or_else(|| paths().next()).cloned();
    pin.path = path;
    pin.details.files = pin.details.paths.iter().filter(is_current).count() as u64;
    pin
}

/// Repeats `request` until a page is full, because each response covers a bounded number of pins.
async fn fetch_page(view: &View, mut request: ListPins) -> Result<Matches, Problem> {
    let mut pins = Vec::new();
    for _ in 0..MAX_REQUESTS_PER_PAGE {
        let page = view.call(request.clone()).await?;
        let pin_count = u16::try_from(page.pins.len()).unwrap_or(u16::MAX);
        request.limit = request.limit.saturating_sub(pin_count);
        request.after = page.next;
        pins.extend(page.pins.into_iter().map(with_current_path));
        if request.limit == 0 || request.after.is_none() {
            break;
        }
    }

    Ok(Matches { pins, folders: Vec::new(), next: request.after })
}

/// Finds the files whose names contain `name` and whose pins pass the filters of `request`.
async fn list_by_name(view: &View, name: &str, request: ListPins) -> Result<Matches, Problem> {
    let listing = files::search(view, b"", name, request.after.clone()).await?;
    let mut matches = Matches { next: listing.next, ..Matches::default() };
    for entry in listing.entries {
        let path: Vec<u8> = percent_decode_str(&entry.href).collect();
        if entry.kind == "directory" {
            matches.folders.push(format!("/{}", String::from_utf8_lossy(&path)));
        } else if entry.pin.is_some() {
            let file_request =
                ListPins { prefix: Some(What::Path(path)), after: None, ..request.clone() };
            match view.call(file_request).await {
                // The file was deleted during the search.
                Err(problem) if problem.code == ProblemCode::NotFound => {}
                page => matches.pins.extend(page?.pins.into_iter().map(with_current_path)),
            }
        }
    }

    Ok(matches)
}

/// Returns one page of the pins that match `term`: a CID prefix, a path, or part of a name.
async fn find(view: &View, term: &str, mut request: ListPins) -> Result<Matches, Problem> {
    if term.is_empty() || is_cid_prefix(term) {
        request.prefix = if term.is_empty() { None } else { Some(What::Cid(term.to_owned())) };
        return fetch_page(view, request).await;
    }

    // A search by path or name returns files in tree order, so each page is sorted here.
    let sort = request.sort.take();
    let mut matches = if term.contains('/') {
        request.prefix = Some(What::Path(term.trim_matches('/').into()));
        fetch_page(view, request).await?
    } else {
        list_by_name(view, term, request).await?
    };

    match sort.as_deref() {
        Some("size") => matches.pins.sort_by_key(|pin| Reverse(pin.details.size)),
        // The only other choice in `ORDERS` is `age`.
        Some(_) => matches.pins.sort_by(|a, b| a.details.created.cmp(&b.details.created)),
        None => {}
    }
    Ok(matches)
}

/// Like [`find`], but finds nothing if the form is invalid, and marks the field of a bad `term`.
async fn find_or_reject(
    view: &View,
    fields: &mut Fields,
    term: &str,
    request: ListPins,
) -> Result<Matches, Problem> {
    if !fields.is_valid() {
        return Ok(Matches::default());
    }

    let message = match find(view, term, request).await {
        Err(problem) if problem.code == ProblemCode::NotFound => {
            format!("there is no file or folder `{term}`")
        }
        Err(problem) if problem.code == ProblemCode::Usage => problem.detail,
        result => return result,
    };
    fields.reject("find", message);
    Ok(Matches::default())
}

/// Serves `GET /pins`.
pub(crate) async fn pins(view: View, mut fields: Fields) -> FormResult {
    let backends = view.call(ListBackends {}).await?;
    let request = parse_filters(&mut fields, &backends);
    let term = fields.value("find").to_owned();
    let matches = find_or_reject(&view, &mut fields, &term, request).await?;

    let filters = fields.query(&[&COLLAPSED_FILTERS[..], &["state"]].concat());
    let search_url = |term: &str| format!("/pins?find={}&{filters}", path_in_url(term.as_bytes()));
    let first_page = search_url(&term);
    let is_first_page = fields.non_empty("after").is_none();
    let is_only_page = is_first_page && matches.next.is_none();
    // A search that finds nothing but one folder leads to the pins in it.
    if is_only_page
        && matches.pins.is_empty()
        && let [folder] = matches.folders.as_slice()
    {
        return Ok(View::redirect(&search_url(folder), &[]));
    }

    let next = matches.next.as_ref().map(|next| format!("{first_page}&after={next}"));
    let body = html! {
        h1 { "Pins" }
        p.quiet { "A pin tracks the data of a file and its copies. Identical files share one pin." }
        (search_form(&fields, &backends))
        @if !matches.folders.is_empty() {
            p.whole {
                "Matching folders:"
                @for folder in &matches.folders { " " a href=(search_url(folder)) { (folder) } }
            }
        }
        @if fields.is_valid() {
            form #bulk method="post" action="/pins" {
                input type="hidden" name="back" value=(first_page);
                @if view.may(Role::Operator) { (bulk_actions(&view, &backends)) }
                div #matches data-live {
                    @if matches.pins.is_empty() {
                        (empty_notice(next.is_some(), !term.is_empty() || !filters.is_empty()))
                    } @else {
                        (pin_table(&matches.pins, view.may(Role::Operator), &Outages::of(&backends)))
                    }
                }
            }
        }
        (pager((!is_first_page).then_some(first_page.as_str()), next.as_deref()))
    };
    let page = view.page("Pins", &body);
    Ok(if fields.is_valid() { page.into_response() } else { rejected(page) })
}

fn empty_notice(has_next_page: bool, is_filtered: bool) -> Markup {
    html! {
        p.empty {
            @if has_next_page {
                "No matches so far. Continue on the next page."
            } @else if is_filtered {
                "No files match. " a href="/pins" { "Show all pins" }
            } @else {
                "No pins yet. Each file gets one when it is written."
            }
        }
    }
}

fn search_form(fields: &Fields, backends: &[Location]) -> Markup {
    html! {
        form method="get" action="/pins" role="search" {
            div.grid { (FIND.text(fields)) (STATE.select(fields, STATES)) }
            details open[!fields.query(&COLLAPSED_FILTERS).is_empty()] {
                summary { "Size, age, backend and order" }
                div.grid {
                    (MIN_SIZE.text(fields))
                    (MAX_SIZE.text(fields))
                    (OLDER.text(fields))
                    (BACKEND.select(fields, &backend_choices(backends)))
                    (SORT.select(fields, ORDERS))
                }
            }
            p.actions { button.first type="submit" { "Search" } }
        }
    }
}

/// Renders the bulk actions. Each backend's button is also a drop target for dragged rows.
fn bulk_actions(view: &View, backends: &[Location]) -> Markup {
    html! {
        div.bulk {
            label hidden data-all { input type="checkbox"; " Select all" }
            span data-count aria-live="polite" { "Selected pins:" }
            (button("replicate", "Replicate"))
            (button("verify", "Verify copies"))
            (button("retry", "Retry now"))
            (button("cancel", "Postpone for a day"))
            @if view.may(Role::Admin) { (danger_button("unpin", "Unpin…")) }
            fieldset.places {
                legend { "Copy to" }
                @for backend in backends.iter().filter(|backend| backend.id != "local") {
                    button type="submit" name="to" value=(backend.id) data-drop { (backend.id) }
                }
                @if backends.len() < 2 { a href="/add-backend" { "Add a backend first" } }
                span.quiet hidden data-drag { "or drag rows onto one" }
            }
        }
    }
}

fn pin_table(pins: &[ListedPin], has_checkboxes: bool, outages: &Outages) -> Markup {
    html! {
        table {
            (head(&["File and CID", "#Size", "#Copies", "Locations"]))
            tbody {
                @for pin in pins {
                    @let details = &pin.details;
                    @let id = &details.cid;
                    tr id={ "pin-" (id) } data-cid=(id) draggable=[has_checkboxes.then_some("true")] {
                        th scope="row" {
                            @if has_checkboxes {
                                input type="checkbox" name="cid" value=(id)
                                    aria-label={ "Select " (pin.path.as_deref().unwrap_or(id)) };
                                " "
                            }
                            (pin_name(pin))
                        }
                        (number("Size", bytes(details.size)))
                        (number("Copies", outages.count(details)))
                        (cell("Locations", html! {
                            (outages.badges(details))
                            @if !details.missing.is_empty() { p.help { (details.missing) } }
                        }))
                    }
                }
            }
        }
    }
}
