//! What a statement in the binary log does to the rows of a table, as far as its words tell.
//!
//! Invariant: only a truncation is acted on blindly, so only its table's name must be read exactly.

use crate::connector::database::{TableName, capture::REPLACED};

/// The index of the table's name among the words of `ALTER TABLE`.
const ALTERED_TABLE: usize = 2;

/// From the weakest to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Effect {
    /// It has the table's name, and is none of the others.
    Mentions,
    /// It alters the table, and leaves its values alone.
    Alters,
    /// It defines a column anew, which mostly keeps its values.
    Retypes,
    /// It gives all rows a new value, or a value another name.
    Fills,
    /// It defines the primary key. Its rows may get other keys, even under the name and the type of the earlier ones.
    Rekeys,
    /// It may remove rows. The text completes "the table x".
    Removes(&'static str),
    /// It may also add or change rows.
    Replaces(&'static str),
    Truncates,
}

/// A statement that drops the primary key, and adds one of columns that the table had before.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct KeyReplacement {
    /// In lower case.
    pub(super) columns: Vec<String>,
    /// That of the rest of the statement.
    pub(super) effect: Effect,
}

/// A word or a name. A string is an empty word.
struct Word {
    /// What qualifies a name.
    schema: Option<String>,
    text: String,
    /// A name in quotes is no keyword.
    is_quoted: bool,
    /// How many parentheses are open.
    depth: usize,
    follows_comma: bool,
}

impl Word {
    /// Whether it is one of these keywords, which are separated by spaces.
    fn is(&self, keywords: &str) -> bool {
        !self.is_quoted && keywords.split(' ').any(|it| it.eq_ignore_ascii_case(&self.text))
    }
}

/// What `ADD` and `DROP` can name instead of a column.
const NO_COLUMNS: &str = "INDEX KEY UNIQUE FULLTEXT SPATIAL CONSTRAINT PRIMARY FOREIGN CHECK PARTITION";

/// One of the changes that `ALTER TABLE` separates by commas.
struct Clause<'a> {
    verb: &'a Word,
    rest: &'a [Word],
}

impl Clause<'_> {
    /// The words from the name of its column on. Empty if it is about something else.
    fn column(&self) -> &[Word] {
        match self.rest {
            [first, rest @ ..] if first.is("COLUMN") => rest,
            [first, ..] if first.is(NO_COLUMNS) || self.verb.is("RENAME") => &[],
            rest => rest,
        }
    }

    /// The column that it renames.
    fn renamed(&self) -> Option<&Word> {
        match self.column() {
            [old, ..] if self.verb.is("RENAME") => Some(old),
            [old, new, ..] if self.verb.is("CHANGE") && old.text != new.text => Some(old),
            _ => None,
        }
    }

    fn effect(&self) -> Effect {
        let has = |phrase: &[&str]| count(self.rest, phrase) > 0;
        let is_about = |keywords| self.rest.first().is_some_and(|word| word.is(keywords));
        if self.verb.is("RENAME") && !is_about("COLUMN INDEX KEY") {
            Effect::Replaces(REPLACED)
        } else if self.verb.is("DROP TRUNCATE") && is_about("PARTITION") {
            Effect::Removes("has lost a partition")
        } else if self.verb.is("EXCHANGE IMPORT") {
            Effect::Replaces("has exchanged a partition or its tablespace")
        } else if has(&["PRIMARY", "KEY"]) {
            Effect::Rekeys
        } else if self.renamed().is_some() || self.verb.is("ADD") && has_value(self.column()) {
            Effect::Fills
        } else if self.verb.is("MODIFY CHANGE CONVERT") {
            Effect::Retypes
        } else {
            Effect::Alters
        }
    }
}

/// Whether a column with this definition has a value in the rows that precede it.
fn has_value(definition: &[Word]) -> bool {
    // The first word is the column's name.
    let count = |phrase: &[&str]| count(definition.get(1..).unwrap_or_default(), phrase);
    count(&["DEFAULT"]) > count(&["DEFAULT", "NULL"])
        || count(&["NOT", "NULL"]) > count(&["IS", "NOT", "NULL"])
        || count(&["AUTO_INCREMENT SERIAL AS"]) > 0
}

/// The words and names of a statement, without comments.
pub(super) struct Statement<'a> {
    words: Vec<Word>,
    default_schema: &'a str,
}

impl<'a> Statement<'a> {
    pub(super) fn new(mut sql: &str, default_schema: &'a str) -> Self {
        let mut words = Vec::<Word>::new();
        let mut depth = 0_usize;
        let mut follows_comma = false;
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
                    match first {
                        '.' => is_qualified = true,
                        ',' => follows_comma = true,
                        '(' => depth += 1,
                        ')' => depth = depth.saturating_sub(1),
                        _ => {}
                    }
                    &sql[first.len_utf8()..]
                }
            };
            if let Some(text) = word {
                let schema = if std::mem::take(&mut is_qualified) { words.pop().map(|it| it.text) } else { None };
                let follows_comma = std::mem::take(&mut follows_comma);
                words.push(Word { schema, text, is_quoted: !is_letter(first), depth, follows_comma });
            }
        }
        Self { words, default_schema }
    }

    /// With `folds_case`, the server keeps names in lower case.
    pub(super) fn effect(&self, table: &TableName, folds_case: bool) -> Option<Effect> {
        let is = |one: &str, other: &str| if folds_case { one.to_lowercase() == other } else { one == other };
        if self.begins(&["DROP", "DATABASE SCHEMA"]) {
            return is(&self.words.last()?.text, &table.schema).then_some(Effect::Removes(REPLACED));
        }
        let is_table = |word: &Word| {
            is(&word.text, &table.table) && is(word.schema.as_deref().unwrap_or(self.default_schema), &table.schema)
        };
        let named = self.words.iter().position(is_table)?;
        Some(match self.clauses().map(|clause| clause.effect()).max() {
            _ if self.begins(&["TRUNCATE"]) && named + 1 == self.words.len() => Effect::Truncates,
            _ if self.begins(&["RENAME"]) => Effect::Replaces(REPLACED),
            _ if self.begins(&["DROP", "TABLE"]) => Effect::Removes(REPLACED),
            // Another table may take this one's name or its rows.
            Some(effect @ Effect::Replaces(_)) => effect,
            Some(effect) if named == ALTERED_TABLE => effect,
            _ => Effect::Mentions,
        })
    }

    /// For [`Effect::Rekeys`]. If the earlier key had the same columns, each row keeps its key.
    pub(super) fn key_replacement(&self) -> Option<KeyReplacement> {
        let of_key = Vec::from_iter(self.clauses().filter(|clause| clause.effect() == Effect::Rekeys));
        if !of_key.iter().any(|clause| clause.verb.is("DROP")) {
            return None;
        }
        let added = of_key.iter().find(|clause| clause.verb.is("ADD") && clause.column().is_empty())?;
        // A name may be followed by a length or a direction.
        let parts =
            added.rest.windows(2).filter(|pair| pair[1].depth == 1 && (pair[0].depth == 0 || pair[1].follows_comma));
        let columns = Vec::from_iter(parts.map(|pair| pair[1].text.to_lowercase()));
        if self.removed_columns().any(|name| columns.contains(&name)) {
            return None;
        }
        let others = self.clauses().map(|clause| clause.effect()).filter(|effect| *effect != Effect::Rekeys);
        // A new type can change the keys, and only a truncation removes the old ones.
        let retypes_key = self.clauses().filter(|clause| clause.effect() == Effect::Retypes).any(|clause| {
            clause.verb.is("CONVERT")
                || clause.column().first().is_some_and(|name| columns.contains(&name.text.to_lowercase()))
        });
        (!retypes_key).then(|| KeyReplacement { columns, effect: others.max().unwrap_or(Effect::Alters) })
    }

    /// Whether it may change tables that it does not name, through a trigger, a view or a function. The server's own
    /// tables, where hosted servers write their heartbeats, can have no triggers.
    pub(super) fn may_write_others(&self) -> bool {
        let table = self.words.iter().skip(1).find(|word| !word.is("IGNORE INTO FROM"));
        self.begins(&["INSERT REPLACE UPDATE DELETE LOAD WITH SELECT DO"])
            && table.is_some_and(|table| table.schema.as_deref().unwrap_or(self.default_schema) != "mysql")
    }

    /// The names, in lower case, that `ALTER TABLE` takes away from columns.
    pub(super) fn removed_columns(&self) -> impl Iterator<Item = String> {
        self.clauses().filter_map(|clause| {
            let dropped = clause.column().first().filter(|_| clause.verb.is("DROP"));
            dropped.or(clause.renamed()).map(|name| name.text.to_lowercase())
        })
    }

    /// The names, in lower case, of the columns that `ALTER TABLE` adds.
    pub(super) fn added_columns(&self) -> impl Iterator<Item = String> {
        self.clauses().filter(|clause| clause.verb.is("ADD")).flat_map(|clause| {
            let Some((first, rest)) = clause.column().split_first() else { return Vec::new() };
            // `ADD (a int, b int)` has several.
            let others = rest.iter().filter(|word| word.follows_comma && word.depth == first.depth);
            others.chain([first]).map(|name| name.text.to_lowercase()).collect()
        })
    }

    /// Any other statement than `ALTER TABLE` has none.
    fn clauses(&self) -> impl Iterator<Item = Clause<'_>> {
        let words =
            self.words.get(ALTERED_TABLE + 1..).filter(|_| self.begins(&["ALTER", "TABLE"])).unwrap_or_default();
        words
            .chunk_by(|_, next| !next.follows_comma || next.depth > 0)
            .map(|words| Clause { verb: &words[0], rest: &words[1..] })
    }

    fn begins(&self, phrase: &[&str]) -> bool {
        self.words.get(..phrase.len()).is_some_and(|start| count(start, phrase) > 0)
    }
}

/// How often the words have this sequence of keywords.
fn count(words: &[Word], phrase: &[&str]) -> usize {
    words
        .windows(phrase.len())
        .filter(|words| words.iter().zip(phrase).all(|(word, keywords)| word.is(keywords)))
        .count()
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
    fn a_key_is_only_replaced_if_its_columns_stay_as_they_are() {
        let replacement = |columns: &str, effect| {
            Some(KeyReplacement { columns: columns.split(' ').map(str::to_owned).collect(), effect })
        };
        for (rest, expected) in [
            ("ADD PRIMARY KEY (ID)", replacement("id", Effect::Alters)),
            ("ADD CONSTRAINT k PRIMARY KEY USING BTREE (`a`(9) DESC, b)", replacement("a b", Effect::Alters)),
            ("ADD PRIMARY KEY (id), ADD n int DEFAULT 1", replacement("id", Effect::Fills)),
            ("ADD PRIMARY KEY (id), MODIFY n bigint", replacement("id", Effect::Retypes)),
            ("ADD PRIMARY KEY (id), MODIFY id decimal(9)", None),
            ("DROP id, ADD id serial, ADD PRIMARY KEY (id)", None),
            ("RENAME COLUMN id TO old, CHANGE n id int, ADD PRIMARY KEY (id)", None),
            ("ADD n int(9) PRIMARY KEY", None),
            ("ADD INDEX (id)", None),
        ] {
            let sql = format!("ALTER TABLE t DROP PRIMARY KEY, {rest}");
            assert_eq!(Statement::new(&sql, "shop").key_replacement(), expected, "{sql}");
        }
        assert_eq!(Statement::new("ALTER TABLE t ADD PRIMARY KEY (id)", "shop").key_replacement(), None);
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
            ("ALTER TABLE orders ADD n int DEFAULT NULL COMMENT 'not null, it''s a \\' default'", Some(Effect::Alters)),
            ("ALTER TABLE orders ADD CHECK (name IS NOT NULL)", Some(Effect::Alters)),
            ("ALTER TABLE orders ADD `change` decimal(8, 2), ALTER n SET DEFAULT 1", Some(Effect::Alters)),
            ("ALTER TABLE orders ADD INDEX (n), MODIFY name varchar(60) NOT NULL", Some(Effect::Retypes)),
            ("ALTER TABLE orders CHANGE COLUMN name `name` text", Some(Effect::Retypes)),
            ("ALTER TABLE orders CHANGE name title text", Some(Effect::Fills)),
            ("ALTER TABLE orders ADD (a int, b int NOT NULL)", Some(Effect::Fills)),
            ("ALTER TABLE next RENAME TO orders", replaces),
            ("ALTER TABLE orders ADD n int NOT NULL", Some(Effect::Fills)),
            ("ALTER TABLE orders ADD state char(3) DEFAULT 'new' NULL", Some(Effect::Fills)),
            ("ALTER TABLE orders ADD rate float DEFAULT .5", Some(Effect::Fills)),
            ("DROP DATABASE IF EXISTS `shop`", Some(Effect::Removes(REPLACED))),
            ("ALTER TABLE orders DROP id, ADD id serial PRIMARY KEY", Some(Effect::Rekeys)),
            ("DROP SCHEMA orders", None),
            ("ALTER TABLE orders RENAME COLUMN a TO b", Some(Effect::Fills)),
            ("ALTER TABLE items ADD n int NOT NULL REFERENCES orders (id)", Some(Effect::Mentions)),
        ] {
            assert_eq!(Statement::new(sql, "shop").effect(&TableName::new("shop", "orders"), false), effect, "{sql}");
        }
    }
}
