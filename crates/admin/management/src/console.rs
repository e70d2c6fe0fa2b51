//! Embeds the files of the web console, which `make console` builds into `console/dist`.

use std::borrow::Cow;

/// The name of the entry page. The manual is in `docs/`. The names of all other files contain a hash
/// of their content.
pub(crate) const INDEX: &str = "index.html";

/// The entry page of a build without the console.
const PLACEHOLDER: &str = "<!doctype html>
<html lang=en>
<title>Leveret</title>
<h1>This build of Leveret has no web console</h1>
<p>The HTTP API is available. To add the console, run <code>make build</code> in the source tree and
restart the node with the new binary.
";

#[derive(rust_embed::RustEmbed)]
#[folder = "console/dist"]
#[allow_missing = true]
struct Dist;

/// A file of the console.
#[derive(Debug)]
pub(crate) struct File {
    pub(crate) content_type: &'static str,
    pub(crate) content: Cow<'static, [u8]>,
}

/// Returns the file called `name`, which may be untrusted. [`INDEX`] always exists: if the console
/// has not been built, it explains how to build it.
pub(crate) fn file(name: &str) -> Option<File> {
    let content = match Dist::get(name) {
        Some(file) => file.data,
        None if name == INDEX => Cow::Borrowed(PLACEHOLDER.as_bytes()),
        None => return None,
    };
    let content_type = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("txt") => "text/plain; charset=utf-8",
        Some("json" | "map") => "application/json",
        Some("svg") => "image/svg+xml",
        Some("png") => "image/png",
        Some("woff2") => "font/woff2",
        _ => "application/octet-stream",
    };
    Some(File { content_type, content })
}
