//! The files of the page.

macro_rules! embed {
    ($($name:literal,)*) => {
        &[$(($name, include_bytes!(concat!("../ui/", $name))),)*]
    };
}

/// Each file in `ui/` with its content. A test checks that none is missing.
pub(crate) const FILES: &[(&str, &[u8])] = embed![
    "hooks.js",
    "icon.svg",
    "index.html",
    "lib/access.js",
    "lib/bytes.js",
    "lib/clock.js",
    "lib/cluster.js",
    "lib/diff.js",
    "lib/feed.js",
    "lib/format.js",
    "lib/gateway.js",
    "lib/json.js",
    "lib/kubernetes.js",
    "lib/protobuf.js",
    "lib/ranges.js",
    "lib/route.js",
    "lib/store.js",
    "lib/values.js",
    "lib/writes.js",
    "main.js",
    "preact.js",
    "styles/base.css",
    "styles/views.css",
    "styles/widgets.css",
    "vendor/diff/LICENSE",
    "vendor/diff/libesm/diff/array.js",
    "vendor/diff/libesm/diff/base.js",
    "vendor/diff/libesm/util/yield.js",
    "vendor/htm/LICENSE",
    "vendor/htm/dist/htm.module.js",
    "vendor/preact/LICENSE",
    "vendor/preact/dist/preact.umd.js",
    "vendor/preact/hooks/dist/hooks.umd.js",
    "vendor/uplot/LICENSE",
    "vendor/uplot/dist/uPlot.iife.min.js",
    "vendor/uplot/dist/uPlot.min.css",
    "views/app.js",
    "views/key-pane.js",
    "views/keys.js",
    "views/live.js",
    "views/login.js",
    "views/overview.js",
    "views/tree.js",
    "views/usage.js",
    "views/watchers.js",
    "views/write-dialog.js",
    "widgets/chart.js",
    "widgets/code.js",
    "widgets/controls.js",
    "widgets/icon.js",
    "widgets/key.js",
    "widgets/notice.js",
];

/// Returns the media type of a file.
pub(crate) fn content_type(name: &str) -> &'static str {
    match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("json") => "application/json",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    }
}
