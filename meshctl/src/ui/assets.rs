//! The files of the page, embedded as they are in the source tree.

macro_rules! embed {
    ($($path:literal),* $(,)?) => {
        &[$(($path, include_str!(concat!("../../ui", $path)))),*]
    };
}

const FILES: &[(&str, &str)] = embed![
    "/page/index.html",
    "/page/icon.svg",
    "/page/style.css",
    "/page/details.js",
    "/page/dom.js",
    "/page/format.js",
    "/page/graph.js",
    "/page/layout.js",
    "/page/main.js",
    "/page/model.js",
    "/page/service-layout.js",
    "/page/service-map.js",
    "/page/summary.js",
    "/page/tables.js",
    "/vendor/cytoscape.esm.min.mjs",
    "/vendor/LICENSE",
];

/// The media type and content of the file at a URL path.
pub(super) fn find(path: &str) -> Option<(&'static str, &'static str)> {
    let path = if path == "/" { "/page/index.html" } else { path };
    let (_, content) = FILES.iter().find(|(name, _)| *name == path)?;
    let media_type = match path.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("js" | "mjs") => "text/javascript; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    };
    Some((media_type, content))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_of_the_page_is_embedded() {
        for entry in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/ui/page")).unwrap() {
            let path = format!("/page/{}", entry.unwrap().file_name().display());
            assert_eq!(find(&path).is_some(), !path.ends_with(".d.ts"), "{path}");
        }
    }
}
