//! Filtering, sorting, pagination and column selection for listings.
//!
//! ```text
//!  items ── name filter ── sort ── page ── columns ── [..] or {items, page, ...}
//! ```

use std::cmp::Ordering;

use admin_api::response;
use axum::http::StatusCode;
use metadata::pattern::{Matcher, escape};
use runtime::memory::Reservation;
use serde_json::Value;

use super::columns::Columns;
use super::error::{ApiError, ApiResult};
use super::object::{JsonText, ListItem, append_fields};
use super::reserved::{self, check_size};
use super::response::ApiResponse;
use super::streaming::JsonArrayStream;
use super::uri::Query;

/// The query parameters of listings, for the API description.
#[derive(Debug, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub struct ListParams {
    /// Page number, from 1. The response is then an object with the page in `items`.
    #[param(minimum = 1)]
    pub page: Option<u64>,
    /// Items per page.
    #[param(minimum = 1, maximum = 500, default = 100)]
    pub page_size: Option<u64>,
    /// With `page`, filters by a part of the name, or by a regular expression with `use_regex`.
    pub name: Option<String>,
    pub use_regex: Option<bool>,
    /// Up to 16 comma-separated fields in which `name` is searched, instead of the name and the
    /// name that a client gave its connection. Dots select nested fields. The first 1 KiB of an
    /// item's fields is searched.
    pub filter_fields: Option<String>,
    /// The field to sort by. Dots select nested fields.
    pub sort: Option<String>,
    pub sort_reverse: Option<bool>,
    /// Comma-separated fields to return. Dots select nested fields.
    pub columns: Option<String>,
}

/// The query parameters of [`respond_one`], for the API description.
#[derive(Debug, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub struct ItemParams {
    /// Comma-separated fields to return. Dots select nested fields.
    pub columns: Option<String>,
}

response! {
    /// The fields next to the `items` of a page.
    pub struct PageCounts(page: (usize, usize), items: usize, filtered: usize, total: usize) {
        /// The page number, from 1.
        page: usize = page.0,
        page_size: usize = page.1,
        page_count: usize = filtered.div_ceil(page.1),
        /// Items on this page.
        item_count: usize = items,
        /// Items that match the filter.
        filtered_count: usize = filtered,
        /// Items before filtering.
        total_count: usize = total,
    }
}

const DEFAULT_PAGE_SIZE: usize = 100;
const MAX_PAGE_SIZE: usize = 500;
const MAX_FILTER_BYTES: usize = 1_000;
const MAX_FILTER_FIELDS: usize = 16;
/// Per item, because clients choose how long fields such as `arguments` are.
const MAX_SEARCHED_BYTES: usize = 1024;
const MIN_STRING_COST: usize = 16;
const DEFAULT_FILTER_FIELDS: &str = "name,user_provided_name";

/// Builds a listing as specified by `query`. Without `sort`, the order of `items` is preserved.
///
/// # Errors
/// Returns 400 for an invalid page number, page size or name filter, or a page past the end.
pub fn respond<T: ListItem>(items: impl IntoIterator<Item = T>, query: &Query) -> ApiResult {
    if !is_paginated(query) && is_in_given_order(query) {
        let envelope = Envelope { query, page: None, total_count: 0, filtered_count: 0 };
        return envelope.respond(items.into_iter().map(Ok));
    }
    let items = items.into_iter().map(JsonText::new);
    let (items, envelope) = select(items, query, JsonText::select, JsonText::size)?;
    envelope.respond(items.into_iter().map(Ok))
}

/// Filters, sorts and paginates `items`. Calls `to_value` only if `query` inspects their fields,
/// with the columns that it needs.
/// `size` returns the bytes that an item occupies.
///
/// # Errors
/// See [`respond`].
pub fn select<T>(
    items: impl IntoIterator<Item = T>,
    query: &Query,
    to_value: impl Fn(&T, &Columns<'_>) -> Value,
    size: impl Fn(&T) -> usize,
) -> ApiResult<(Vec<T>, Envelope<'_>)> {
    let page = Page::from_query(query)?;
    let pattern = if page.is_some() { name_filter(query)? } else { None };
    let sort: Option<Vec<&str>> = sort_field(query).map(|path| path.split('.').collect());
    let fields = query.get("filter_fields").unwrap_or(DEFAULT_FILTER_FIELDS).split(',');
    let fields: Vec<Vec<&str>> =
        fields.take(MAX_FILTER_FIELDS).map(|path| path.split('.').collect()).collect();
    let inspected = Columns::new(fields.iter().filter(|_| pattern.is_some()).chain(&sort).cloned());
    let known_page = page.filter(|_| is_in_given_order(query));
    let (mut total_count, mut bytes) = (0, 0);
    let (mut rows, mut kept) = (Vec::new(), Vec::new());
    for item in items {
        total_count += 1;
        let value = if pattern.is_some() || sort.is_some() {
            to_value(&item, &inspected)
        } else {
            Value::Null
        };
        let is_match = |pattern| {
            let mut budget = MAX_SEARCHED_BYTES;
            fields.iter().any(|path| contains(value_at(&value, path), pattern, &mut budget))
        };
        if pattern.as_ref().is_none_or(is_match) {
            let key = sort.as_ref().map_or(Value::Null, |path| value_at(&value, path).clone());
            let item = known_page.is_none_or(|page| page.contains(rows.len())).then_some(item);
            bytes += item.as_ref().map_or(0, &size);
            check_size(bytes, query.max_response_bytes)?;
            rows.push((key, kept.len()));
            kept.push(item);
        }
    }
    sort_rows(&mut rows);
    let (indices, envelope) =
        Envelope { query, page, total_count, filtered_count: rows.len() }.paginate(rows)?;
    Ok((indices.into_iter().filter_map(|index| kept[index].take()).collect(), envelope))
}

/// Not generic, so that the sorting algorithm is compiled once instead of once for each listing.
fn sort_rows(rows: &mut [(Value, usize)]) {
    rows.sort_by(|a, b| compare_values(&a.0, &b.0));
}

/// Like [`select`], for a query that satisfies [`is_page_by_name`]. It needs only the name of each
/// item, so that the caller can fetch the other fields for the selected items alone.
///
/// # Errors
/// See [`respond`].
pub fn select_by_name<'q, T>(
    mut rows: Vec<(&str, T)>,
    query: &'q Query,
) -> ApiResult<(Vec<T>, Envelope<'q>)> {
    let page = Page::from_query(query)?;
    let total_count = rows.len();
    if let Some(pattern) = name_filter(query)? {
        rows.retain(|(name, _)| pattern.matches(name));
    }
    if sort_field(query).is_some() {
        rows.sort_by_key(|row| row.0);
    }
    Envelope { query, page, total_count, filtered_count: rows.len() }.paginate(rows)
}

/// The part of a listing that surrounds the selected items.
#[derive(Debug)]
pub struct Envelope<'q> {
    query: &'q Query,
    page: Option<Page>,
    total_count: usize,
    filtered_count: usize,
}

impl Envelope<'_> {
    /// Returns the items on the requested page, given all items with their sort keys.
    fn paginate<K, T>(self, mut rows: Vec<(K, T)>) -> ApiResult<(Vec<T>, Self)> {
        if self.query.is_true("sort_reverse") {
            rows.reverse();
        }
        let Page { number, size } = self.page.unwrap_or(Page { number: 1, size: usize::MAX });
        if number > rows.len().div_ceil(size).max(1) {
            let reason =
                format!("Page out of range, page: {number} page size: {size}, len: {}", rows.len());
            return Err(ApiError::new(StatusCode::BAD_REQUEST, "page_out_of_range", reason));
        }
        let on_page = rows.into_iter().skip((number - 1) * size).take(size);
        Ok((on_page.map(|(_, item)| item).collect(), self))
    }

    /// Responds with `items`, reduced to the requested columns.
    ///
    /// # Errors
    /// Returns the first error among `items`.
    pub fn respond<T: ListItem>(self, items: impl IntoIterator<Item = ApiResult<T>>) -> ApiResult {
        let Self { query, page, total_count, filtered_count } = self;
        let mut text = Vec::from(if page.is_some() { "{\"items\":[" } else { "[" });
        let mut item_count = 0_usize;
        let columns = Columns::from_query(query);
        for item in items {
            if item_count > 0 {
                text.push(b',');
            }
            item_count += 1;
            if let Some(columns) = &columns {
                item?.select(columns).write_json(&mut text);
            } else {
                item?.write_json(&mut text);
            }
            check_size(text.len(), query.max_response_bytes)?;
        }
        text.push(b']');
        if let Some(Page { number, size }) = page {
            let counts = PageCounts::new((number, size), item_count, filtered_count, total_count);
            append_fields(&mut text, &counts);
            text.push(b'}');
        }
        Ok(ApiResponse::RawJson(text))
    }
}

/// Whether the query has no pagination, sorting or column selection.
pub fn is_plain_query(query: &Query) -> bool {
    ["page", "pagination", "sort", "columns"].iter().all(|key| query.get(key).is_none())
        && !query.is_true("sort_reverse")
}

/// Whether the query asks for a page and filters and sorts only by name.
pub fn is_page_by_name(query: &Query) -> bool {
    is_paginated(query)
        && query.get("filter_fields").is_none()
        && sort_field(query).is_none_or(|field| field == "name")
}

fn is_in_given_order(query: &Query) -> bool {
    sort_field(query).is_none() && !query.is_true("sort_reverse")
}

fn is_paginated(query: &Query) -> bool {
    query.get("page").is_some() || query.is_true("pagination")
}

fn sort_field(query: &Query) -> Option<&str> {
    query.get("sort").filter(|path| !path.is_empty())
}

/// Streams the listing, unless it fits in one chunk.
pub fn respond_streaming(stream: JsonArrayStream, memory: Reservation) -> ApiResponse {
    stream.into_single_chunk().map_or_else(
        |stream| ApiResponse::Stream(reserved::stream(stream, |stream| Box::new(stream), memory)),
        ApiResponse::RawJson,
    )
}

/// Responds with a single object, reduced to the requested columns.
pub fn respond_one(item: impl ListItem, query: &Query) -> ApiResponse {
    let mut text = Vec::new();
    match Columns::from_query(query) {
        Some(columns) => item.select(&columns).write_json(&mut text),
        None => item.write_json(&mut text),
    }
    ApiResponse::RawJson(text)
}

/// Pagination parameters. Page numbers start at 1.
#[derive(Debug, Clone, Copy)]
struct Page {
    number: usize,
    size: usize,
}

impl Page {
    fn contains(self, index: usize) -> bool {
        index / self.size + 1 == self.number
    }

    fn from_query(query: &Query) -> ApiResult<Option<Self>> {
        if !is_paginated(query) {
            return Ok(None);
        }
        let parse_param = |key: &str| match query.get(key).filter(|text| !text.is_empty()) {
            None => Ok(None),
            Some(text) => match text.parse::<i64>() {
                Ok(number) => Ok(Some(number)),
                Err(_) => Err(ApiError::bad_request("Pagination parameters are invalid")),
            },
        };
        let (page, page_size) = (parse_param("page")?, parse_param("page_size")?);
        let validate = |number: Option<i64>, default: usize, max: usize| match number {
            None => Some(default),
            Some(number) => usize::try_from(number).ok().filter(|n| (1..=max).contains(n)),
        };
        let number = validate(page, 1, usize::MAX / MAX_PAGE_SIZE);
        let size = validate(page_size, DEFAULT_PAGE_SIZE, MAX_PAGE_SIZE);
        let (Some(number), Some(size)) = (number, size) else {
            let display =
                |number: Option<i64>| number.map_or("undefined".into(), |n| n.to_string());
            let reason = format!(
                "Invalid pagination parameters: page number {}, page size {}",
                display(page),
                display(page_size)
            );
            return Err(ApiError::new(
                StatusCode::BAD_REQUEST,
                "invalid_pagination_parameters",
                reason,
            ));
        };
        Ok(Some(Self { number, size }))
    }
}

/// Builds a case-insensitive matcher from the `name` and `use_regex` parameters.
fn name_filter(query: &Query) -> ApiResult<Option<Matcher>> {
    let Some(pattern) = query.get("name").filter(|pattern| !pattern.is_empty()) else {
        return Ok(None);
    };
    if pattern.len() > MAX_FILTER_BYTES {
        return Err(ApiError::bad_request(format!("name is longer than {MAX_FILTER_BYTES} bytes")));
    }
    let source = if query.is_true("use_regex") { pattern.to_owned() } else { escape(pattern) };
    let expression = Matcher::filter(&format!("(?i){source}"))
        .map_err(|error| ApiError::bad_request(format!("invalid regular expression: {error}")))?;
    Ok(Some(expression))
}

/// Whether a string or a key in `value` matches, within the first `budget` bytes.
fn contains(value: &Value, pattern: &Matcher, budget: &mut usize) -> bool {
    let matches = |text: &str, budget: &mut usize| {
        let searched = text.get(..text.floor_char_boundary(*budget)).filter(|_| *budget > 0);
        *budget = budget.saturating_sub(text.len().max(MIN_STRING_COST));
        searched.is_some_and(|text| pattern.matches(text))
    };
    match value {
        Value::String(text) => matches(text, budget),
        Value::Array(items) => items.iter().any(|item| contains(item, pattern, budget)),
        Value::Object(fields) => fields
            .iter()
            .any(|(key, field)| matches(key, budget) || contains(field, pattern, budget)),
        _ => false,
    }
}

/// The value at a dotted path; null if there is none.
fn value_at<'a>(item: &'a Value, path: &[&str]) -> &'a Value {
    path.iter().try_fold(item, |value, key| value.get(*key)).unwrap_or(&Value::Null)
}

/// Orders values by type (null, boolean, number, string, array, object), then scalars by value.
fn compare_values(a: &Value, b: &Value) -> Ordering {
    let rank = |value: &Value| match value {
        Value::Null => 0,
        Value::Bool(_) => 1,
        Value::Number(_) => 2,
        Value::String(_) => 3,
        Value::Array(_) => 4,
        Value::Object(_) => 5,
    };
    match (a, b) {
        (Value::Bool(a), Value::Bool(b)) => a.cmp(b),
        (Value::Number(a), Value::Number(b)) => {
            let float = |number: &serde_json::Number| number.as_f64().unwrap_or_default();
            float(a).total_cmp(&float(b))
        }
        (Value::String(a), Value::String(b)) => a.cmp(b),
        _ => rank(a).cmp(&rank(b)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse_query(text: &str) -> Query {
        Query::new(format!("/?{text}").parse().unwrap())
    }

    fn parse_response(response: &ApiResponse) -> Value {
        let ApiResponse::RawJson(text) = response else { panic!("unexpected {response:?}") };
        serde_json::from_slice(text).unwrap()
    }

    fn run_query(query: &str) -> Value {
        let items = (1..=5).map(
            |n| json!({"name": format!("q{n}"), "messages": 10 - n, "stats": {"a": n, "b": 0}}),
        );
        match respond(items, &parse_query(query)) {
            Ok(response) => parse_response(&response),
            Err(error) => json!(error.error),
        }
    }

    #[test]
    fn unpaginated_response_is_an_array() {
        assert_eq!(run_query("").as_array().unwrap().len(), 5);
        assert_eq!(run_query("columns=name,stats.a")[0], json!({"name": "q1", "stats": {"a": 1}}));
        let item = json!({"a": [{"b": 1, "c": 2}, {"b": 3}], "d": {"e": 4}, "f": 5});
        let projected = parse_response(&respond_one(item, &parse_query("columns=a.b,d.x,f.g,g")));
        assert_eq!(projected, json!({"a": [{"b": 1}, {"b": 3}]}));
        assert_eq!(run_query("sort=messages")[0]["name"], "q5");
        assert_eq!(run_query("sort=stats.a&sort_reverse=true")[0]["name"], "q5");
        assert_eq!(run_query("sort=absent")[0]["name"], "q1");
    }

    #[test]
    fn paginated_response_is_an_object() {
        let page = run_query("page=2&page_size=2&name=");
        assert_eq!(page["items"][0]["name"], "q3");
        assert_eq!(page["page_count"], 3);
        assert_eq!(page["total_count"], 5);
        let none = run_query("page=1&page_size=100&name=absent");
        assert_eq!(none["items"], json!([]));
        assert_eq!(none["filtered_count"], 0);
        assert_eq!(none["total_count"], 5);
        assert_eq!(run_query("page=1&name=^(?!q1)Q[12]&use_regex=true")["filtered_count"], 1);
        let some = run_query("page=1&name=Q[12]&use_regex=true");
        assert_eq!(some["item_count"], 2);
        assert_eq!(run_query("pagination=true")["page"], 1);
        let empty =
            parse_response(&respond([(); 0], &parse_query("page=1&page_size=100")).unwrap());
        assert_eq!(empty["items"], json!([]));
    }

    #[test]
    fn invalid_pagination_is_rejected() {
        assert_eq!(run_query("page=9"), "page_out_of_range");
        assert_eq!(run_query("page=0"), "invalid_pagination_parameters");
        assert_eq!(run_query("page=x"), "bad_request");
        assert_eq!(run_query("page=1&page_size=501"), "invalid_pagination_parameters");
        assert_eq!(run_query("page=1&page_size=-1"), "invalid_pagination_parameters");
        assert_eq!(run_query("page=1&name=(&use_regex=true"), "bad_request");
    }
}
