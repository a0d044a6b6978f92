//! Generated documentation pages. `kauri-tests docs` writes them, and a tidy test fails if they are stale.

mod apis;
mod broker_configs;
mod group_configs;
mod settings;
mod topic_configs;

use std::{io, path::Path};

pub struct Page {
    /// Relative to the root of the repository.
    pub path: &'static str,
    pub make: fn() -> String,
}

pub const PAGES: [Page; 5] = [
    Page { path: "docs/reference/apis.md", make: apis::page },
    Page { path: "docs/reference/broker-configuration.md", make: broker_configs::page },
    Page { path: "docs/reference/group-configuration.md", make: group_configs::page },
    Page { path: "docs/reference/settings.md", make: settings::page },
    Page { path: "docs/reference/topic-configuration.md", make: topic_configs::page },
];

pub fn write(root: &Path) -> io::Result<()> {
    PAGES.iter().try_for_each(|page| std::fs::write(root.join(page.path), (page.make)()))
}
