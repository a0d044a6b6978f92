//! The text of a plan with parameters: `parameter NAME VALUE...` declares one, and `$NAME` or `${NAME}` uses it.
//!
//! Invariant: substitution keeps the numbers of lines, so that errors point into the file.

use super::{LineError, Plan, PlanError, format::Format};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Parameter {
    pub name: String,
    /// At least one.
    pub values: Vec<String>,
}

/// A plan for each combination of its parameters' values. A plain plan is a template without parameters.
#[derive(Clone, Debug)]
pub struct Template {
    /// Comments and declarations are empty lines here.
    lines: Vec<String>,
    parameters: Vec<Parameter>,
}

fn is_of_name(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || letter == '_'
}

impl Template {
    /// Reads the parameters. The other lines are checked by [`Self::plan`].
    pub fn new(text: &str) -> Result<Self, PlanError> {
        let (mut lines, mut parameters) = (Vec::new(), Vec::<Parameter>::new());
        let mut declared = Vec::new();
        for (index, line) in text.lines().map(super::text::without_comment).enumerate() {
            let refused = |error| Err(PlanError::Line { line: index + 1, error });
            let words: Vec<&str> = line.split_whitespace().collect();
            match words[..] {
                ["parameter"] | ["parameter", _] => return refused(LineError::Short),
                ["parameter", name, ..] if !name.chars().all(is_of_name) => {
                    return refused(LineError::Refused("a parameter's name has only letters, digits and '_'"));
                }
                ["parameter", name, ..] if parameters.iter().any(|known| known.name == name) => {
                    return refused(LineError::Twice(name.to_owned()));
                }
                ["parameter", name, ref values @ ..] => {
                    let values = values.iter().map(|value| (*value).to_owned()).collect();
                    parameters.push(Parameter { name: name.to_owned(), values });
                    declared.push(index + 1);
                    lines.push(String::new());
                }
                _ => lines.push(line.to_owned()),
            }
        }
        let template = Self { lines, parameters };
        // A parameter that nothing uses would look like one without influence.
        let mut is_used = vec![false; declared.len()];
        template.substitute(|parameter| {
            is_used[parameter] = true;
            ""
        })?;
        match is_used.iter().position(|is_used| !is_used) {
            Some(unused) => Err(PlanError::Line {
                line: declared[unused],
                error: LineError::Refused("no line uses this parameter"),
            }),
            None => Ok(template),
        }
    }

    pub fn parameters(&self) -> &[Parameter] {
        &self.parameters
    }

    /// Replaces the values of a parameter.
    pub fn vary(&mut self, Parameter { name, values }: Parameter) -> Result<(), LineError> {
        let Some(index) = self.parameters.iter().position(|known| known.name == name) else {
            return Err(self.unknown(&name));
        };
        if values.is_empty() || values.iter().any(|value| value.is_empty() || value.contains(char::is_whitespace)) {
            return Err(LineError::Refused("each value of a parameter is one word"));
        }
        self.parameters[index].values = values;
        Ok(())
    }

    /// The number of combinations of values. It saturates.
    pub fn points(&self) -> u64 {
        self.parameters.iter().fold(1, |points, parameter| points.saturating_mul(parameter.values.len() as u64))
    }

    /// Each parameter's value in one of the combinations. The last parameter changes fastest.
    pub fn values(&self, mut point: u64) -> Vec<&str> {
        let mut values = Vec::new();
        for parameter in self.parameters.iter().rev() {
            let count = parameter.values.len() as u64;
            values.insert(0, parameter.values[(point % count) as usize].as_str());
            point /= count;
        }
        values
    }

    /// The plan of one combination. `seed` replaces the seed of the text, which then needs none.
    pub fn plan(&self, point: u64, seed: Option<u64>) -> Result<Plan, PlanError> {
        let values = self.values(point);
        let mut lines = self.substitute(|parameter| values[parameter])?;
        if let Some(seed) = seed {
            lines.iter_mut().filter(|line| line.split_whitespace().next() == Some("seed")).for_each(String::clear);
            lines.push(format!("seed {seed}"));
        }
        lines.join("\n").parse()
    }

    /// Whether the text has no line `format`, although the meaning of this combination depends on it.
    pub fn lacks_format(&self, point: u64) -> bool {
        if self.lines.iter().any(|line| Format::is_declared_by(line)) {
            return false;
        }
        let mut newest = self.clone();
        newest.lines.push(Format::LINE.to_owned());
        newest.plan(point, None) != self.plan(point, None)
    }

    fn substitute<'a>(&self, mut value: impl FnMut(usize) -> &'a str) -> Result<Vec<String>, PlanError> {
        let mut lines = Vec::new();
        for (index, line) in self.lines.iter().enumerate() {
            let mut parts = line.split('$');
            let mut line = parts.next().unwrap_or_default().to_owned();
            for part in parts {
                let braced = part.strip_prefix('{').and_then(|part| part.split_once('}'));
                let end = part.find(|letter| !is_of_name(letter)).unwrap_or(part.len());
                let (name, rest) = braced.unwrap_or(part.split_at(end));
                let parameter = self.parameters.iter().position(|known| known.name == name);
                line += value(parameter.ok_or_else(|| PlanError::Line { line: index + 1, error: self.unknown(name) })?);
                line += rest;
            }
            lines.push(line);
        }
        Ok(lines)
    }

    fn unknown(&self, name: &str) -> LineError {
        LineError::unknown(name, self.parameters.iter().map(|known| known.name.as_str()))
    }
}
