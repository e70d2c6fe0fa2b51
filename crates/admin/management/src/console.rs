//! Embeds the files of the web console, which are built into `console/dist`.

use std::borrow::Cow;

/// The name of the entry page. The manual is in `docs/`. The names of all other files contain a hash
/// of their content.
pub(crate) const INDEX: &str = "index.html";

#[derive(rust_embed::RustEmbed)]
#[folder = "console/dist"]
struct Dist;

/// A file of the console.
#[derive(Debug)]
pub(crate) struct File {
    pub(crate) content_type: &'static str,
    pub(crate) content: Cow<'static, [u8]>,
}

/// Returns the file called `name`, which may be untrusted.
pub(crate) fn file(name: &str) -> Option<File> {
    let content = Dist::get(name)?.data;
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
