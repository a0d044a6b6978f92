//! What a statement in the binary log does to the rows of a table, as far as its words tell.
//!
//! Invariant: only a truncation is acted on blindly, so only its table's name must be read exactly.

use crate::connector::database::TableName;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Truncates,
    /// It gives all rows a new or another value.
    Fills,
    /// It gives the table another primary key, which may have the name and the type of the earlier one.
    Rekeys,
    /// It may add or remove rows. The text completes "the table x".
    Replaces(&'static str),
    /// It has the table's name, and is none of the others.
    Mentions,
}

/// The words and names of a statement, without comments. A string is an empty word. A qualified name has its schema.
pub(super) struct Statement<'a> {
    words: Vec<(Option<String>, String)>,
    default_schema: &'a str,
}

impl<'a> Statement<'a> {
    pub(super) fn new(mut sql: &str, default_schema: &'a str) -> Self {
        let mut words = Vec::<(Option<String>, String)>::new();
        let mut is_qualified = false;
        let is_letter = |c: char| c.is_alphanumeric() || "_$".contains(c) || !c.is_ascii();
        while let Some(first) = sql.chars().next() {
            let after = |end: &str| sql[1..].split_once(end).map_or("", |(_, rest)| rest);
            let mut word = None;
            sql = match first {
                // The server runs what is in a comment with a version.
                '/' if sql.starts_with("/*!") => sql[3..].trim_start_matches(|c: char| c.is_ascii_digit()),
                '/' if sql.starts_with("/*") => after("*/"),
                '#' => after("\n"),
                '-' if sql.starts_with("-- ") => after("\n"),
                '`' | '"' | '\'' => {
                    let mut text = String::new();
                    let mut letters = sql[1..].chars();
                    while let Some(letter) =
                        letters.next().filter(|it| *it != first || letters.as_str().starts_with(first))
                    {
                        text.extend(if letter == first || letter == '\\' && first != '`' {
                            letters.next()
                        } else {
                            Some(letter)
                        });
                    }
                    word = Some(if first == '\'' { String::new() } else { text });
                    letters.as_str()
                }
                _ if is_letter(first) => {
                    let (text, rest) = sql.split_at(sql.find(|c| !is_letter(c)).unwrap_or(sql.len()));
                    word = Some(text.to_owned());
                    // The point of `.5` qualifies nothing.
                    is_qualified &= text.parse::<u128>().is_err();
                    rest
                }
                _ => {
                    is_qualified |= first == '.';
                    &sql[first.len_utf8()..]
                }
            };
            if let Some(word) = word {
                let schema =
                    if std::mem::take(&mut is_qualified) { words.pop().map(|(_, schema)| schema) } else { None };
                words.push((schema, word));
            }
        }
        Self { words, default_schema }
    }

    /// With `folds_case`, the server keeps names in lower case.
    pub(super) fn effect(&self, table: &TableName, folds_case: bool) -> Option<Effect> {
        let is = |one: &str, other: &str| if folds_case { one.to_lowercase() == other } else { one == other };
        let begins = |phrase: &[&str]| self.words.len() >= phrase.len() && matches(&self.words, phrase);
        if begins(&["DROP", "DATABASE"]) || begins(&["DROP", "SCHEMA"]) {
            return is(&self.words.last()?.1, &table.schema)
                .then_some(Effect::Replaces("was dropped with its database"));
        }
        let named = self.words.iter().position(|(schema, name)| {
            is(name, &table.table) && is(schema.as_deref().unwrap_or(self.default_schema), &table.schema)
        })?;
        let has = |phrase: &[&str]| self.count(phrase) > 0;
        let is_altered = begins(&["ALTER", "TABLE"]);
        let renames_part =
            self.count(&["RENAME", "COLUMN"]) + self.count(&["RENAME", "INDEX"]) + self.count(&["RENAME", "KEY"]);
        let has_value = self.count(&["DEFAULT"]) > self.count(&["DEFAULT", "NULL"])
            || [&["NOT", "NULL"][..], &["AUTO_INCREMENT"], &["SERIAL"], &["AS"]].into_iter().any(has);
        Some(if begins(&["TRUNCATE"]) && named + 1 == self.words.len() {
            Effect::Truncates
        } else if begins(&["RENAME"])
            || begins(&["DROP", "TABLE"])
            || is_altered && self.count(&["RENAME"]) > renames_part
        {
            Effect::Replaces("was dropped, renamed or replaced")
        } else if is_altered
            && (["DROP", "TRUNCATE", "EXCHANGE"].iter().any(|verb| has(&[verb, "PARTITION"])) || has(&["IMPORT"]))
        {
            Effect::Replaces("has lost or exchanged a partition or its tablespace")
        } else if is_altered && named == 2 && has(&["PRIMARY", "KEY"]) {
            Effect::Rekeys
        } else if is_altered
            && named == 2
            && (has(&["ADD"]) && has_value
                || [&["MODIFY"][..], &["CHANGE"], &["RENAME", "COLUMN"]].into_iter().any(has))
        {
            Effect::Fills
        } else {
            Effect::Mentions
        })
    }

    /// Whether it may change tables that it does not name, through a trigger, a view or a function. The server's own
    /// tables, where hosted servers write their heartbeats, can have no triggers.
    pub(super) fn may_write_others(&self) -> bool {
        let is = |word: &str, all: &str| all.split(' ').any(|it| it.eq_ignore_ascii_case(word));
        let table = self.words.iter().skip(1).find(|(_, word)| !is(word, "IGNORE INTO FROM"));
        self.words.first().is_some_and(|(_, verb)| is(verb, "INSERT REPLACE UPDATE DELETE LOAD WITH SELECT DO"))
            && table.is_some_and(|(schema, _)| schema.as_deref().unwrap_or(self.default_schema) != "mysql")
    }

    /// The names, in lower case, that follow a verb of `ALTER TABLE`, such as those of the columns that it adds.
    pub(super) fn names_after(&self, verb: &'static str) -> impl Iterator<Item = String> {
        let words =
            Vec::from_iter(self.words.iter().map(|(_, word)| word.to_lowercase()).filter(|word| word != "column"));
        // `ADD (a int, b int)` has several, so all later words count.
        let count = if verb == "add" { usize::MAX } else { 1 };
        (0..words.len()).flat_map(move |at| {
            Vec::from_iter(words[at + 1..].iter().take(if words[at] == verb { count } else { 0 }).cloned())
        })
    }

    fn count(&self, phrase: &[&str]) -> usize {
        self.words.windows(phrase.len()).filter(|words| matches(words, phrase)).count()
    }
}

fn matches(words: &[(Option<String>, String)], phrase: &[&str]) -> bool {
    words.iter().zip(phrase).all(|((_, word), wanted)| word.eq_ignore_ascii_case(wanted))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writes_outside_of_the_servers_schema_may_reach_other_tables() {
        let all =
            ["/* x */ update shown SET n = 1", "INSERT INTO mysql.rds_heartbeat2 VALUES (1)", "DROP TEMPORARY TABLE t"];
        assert_eq!(all.map(|sql| Statement::new(sql, "shop").may_write_others()), [true, false, false]);
    }

    #[test]
    fn statements_are_told_apart_by_their_words_and_their_table() {
        let replaces = Some(Effect::Replaces("was dropped, renamed or replaced"));
        for (sql, effect) in [
            ("TRUNCATE orders", Some(Effect::Truncates)),
            ("/* orders */ truncate table `shop` . `orders` -- x", Some(Effect::Truncates)),
            ("TRUNCATE archive.orders", None),
            ("TRUNCATE `orders``2` /* orders */", None),
            ("RENAME TABLE orders TO previous, next TO orders", replaces),
            (
                "ALTER TABLE orders ADD n int DEFAULT NULL COMMENT 'not null, it''s a \\' default'",
                Some(Effect::Mentions),
            ),
            ("ALTER TABLE orders ADD n int NOT NULL", Some(Effect::Fills)),
            ("ALTER TABLE orders ADD state char(3) DEFAULT 'new' NULL", Some(Effect::Fills)),
            ("ALTER TABLE orders ADD rate float DEFAULT .5", Some(Effect::Fills)),
            ("DROP DATABASE IF EXISTS `shop`", Some(Effect::Replaces("was dropped with its database"))),
            ("ALTER TABLE orders DROP id, ADD id serial PRIMARY KEY", Some(Effect::Rekeys)),
            ("DROP SCHEMA orders", None),
            ("ALTER TABLE orders RENAME COLUMN a TO b", Some(Effect::Fills)),
            ("ALTER TABLE items ADD n int NOT NULL REFERENCES orders (id)", Some(Effect::Mentions)),
        ] {
            assert_eq!(Statement::new(sql, "shop").effect(&TableName::new("shop", "orders"), false), effect, "{sql}");
        }
    }
}
