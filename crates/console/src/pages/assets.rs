//! Serves the style sheet, the icon and the scripts, which are compiled into the program.

use std::hash::{DefaultHasher, Hash, Hasher};

use http::{StatusCode, header};

use crate::response::{self, Response};
use crate::visit::Request;

macro_rules! assets {
    ($($name:literal),*) => {
        &[$(($name, include_str!(concat!("../../assets/", $name)))),*]
    };
}

const ASSETS: &[(&str, &str)] = assets![
    "console.css",
    "icon.svg",
    "main.js",
    "page.js",
    "axis.js",
    "upload.js",
    "plots.js"
];

pub(crate) fn asset(request: &Request) -> Option<Response> {
    let (name, content) = ASSETS.iter().find(|(name, _)| *name == request.view)?;
    let content_type = match name.rsplit('.').next() {
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    let mut hasher = DefaultHasher::new();
    content.hash(&mut hasher);
    let tag = format!("\"{:x}\"", hasher.finish());
    let mut response = if request.header("if-none-match").contains(&tag) {
        response::empty(StatusCode::NOT_MODIFIED)
    } else {
        response::whole(content_type, *content)
    };
    response::set(&mut response, header::ETAG, &tag);
    response::set(&mut response, header::CACHE_CONTROL, "no-cache");
    Some(response)
}
