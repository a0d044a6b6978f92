//! Detects values meant for another program: Kafka's lists, and unexpanded shell or template syntax.
//!
//! Invariant: such values are refused. Otherwise the node would start with an unintended but valid path or name.

use super::Key;

/// What is wrong with the value of a key, and what to write instead.
pub fn syntax_hint(key: Key, text: &str) -> Option<&'static str> {
    match key {
        Key::DataDirectory if text.contains([',', ';']) || text.contains(":/") || text.contains(" /") => {
            Some("a node has one data directory; to give a server several, put commas between them")
        }
        Key::ClusterKey | Key::ClientCa | Key::AuditLog if text.contains(',') => Some("name one file"),
        Key::DataDirectory | Key::ClusterKey | Key::ClientCa | Key::AuditLog if text.starts_with('~') => {
            Some("~ is not expanded: write the whole path")
        }
        Key::Listen | Key::Advertised if text.contains("://") => {
            Some("write one HOST:PORT, or use listeners and advertised_listeners")
        }
        Key::Listen | Key::Advertised | Key::PeerListen | Key::PeerAdvertised | Key::MetricsListen
            if text.contains([',', ';', '/', ' ']) =>
        {
            Some("write one HOST:PORT, without a listener name or a scheme")
        }
        Key::SuperUsers if text.split(';').any(|user| user.matches("User:").count() > 1) => {
            Some("put ; between users, because the name of a certificate can contain commas")
        }
        Key::OAuthAudience if text.contains(',') => Some("name one audience"),
        // Mapping rules refer to regex groups with `$`.
        Key::PrincipalMappingRules => None,
        _ if has_variable(text) => Some("variables are not expanded: write the value"),
        _ if text.trim() != text || text.starts_with(['"', '\'']) => Some("remove the quotes or spaces around it"),
        _ => None,
    }
}

/// `$NAME`, `${NAME}`, Kubernetes's `$(NAME)`, or a template's `{{ name }}`.
fn has_variable(text: &str) -> bool {
    let is_name = |rest: &str| rest.starts_with(|next: char| next.is_ascii_uppercase() || matches!(next, '{' | '('));
    text.contains("{{") || text.split('$').skip(1).any(is_name)
}
