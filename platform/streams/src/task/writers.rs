//! The header by which one application tells the next which of its records are in order, and a reader's list of them.
//!
//! A *writer* is a sequence of an application's output that keeps the order of time: usually that of one task. The
//! header is `<application>/<topic>/<writer>/<number of writers>`. A reader gives each writer a *slot*, and commits an
//! offset for each slot. Invariant: a record's slot never changes, because slots are only added, until they run out.

use kauri_client::{Bytes, Str, is_topic_name_character};

use super::{OffsetMetadata, TaskId, Topics};
use crate::{record::Raw, topology::Graph};

pub(crate) const WRITER_HEADER: &str = "__writer";
/// The slot of the records without a header, and of the writers for which no other was left.
pub(super) const PRODUCERS: usize = 0;
/// With these limits on writers and on the names of their applications, the list fits the metadata of an offset.
const WRITERS_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 300;

/// A parsed header.
#[derive(Clone, Copy)]
pub(super) struct Writer<'a> {
    pub(super) app: &'a str,
    pub(super) number: usize,
    pub(super) count: usize,
}

impl<'a> Writer<'a> {
    /// Removes the header, so that no function sees it and no result inherits it.
    pub(super) fn take_header(record: &mut Raw) -> Option<Bytes> {
        record.headers.extract_if(.., |(name, _)| name == WRITER_HEADER).last()?.1
    }

    /// `None` if it is malformed, or if another program has copied it here from another topic.
    pub(super) fn parse(header: &'a [u8], topic: &str) -> Option<Self> {
        let mut parts = str::from_utf8(header).ok()?.split('/');
        let app = parts.next()?;
        let written_to = parts.next()?;
        let number = parts.next()?.parse().ok()?;
        let count = parts.next()?.parse().ok()?;
        (written_to == topic && number < count).then_some(Self { app, number, count })
    }
}

/// The headers of a task's writers for an output topic; none if the task has no `to` for it.
///
/// A task that takes its records as they come mixes its inputs, so it has a writer for each of their lanes.
pub(super) fn headers(graph: &Graph, id: TaskId, topic: &Str, topics: &impl Topics) -> Vec<Bytes> {
    let Some(output) = graph.outputs.get(topic).filter(|it| it.subtopologies.contains(&id.subtopology)) else {
        return Vec::new();
    };
    let tasks = |subtopology: usize| topics.tasks(subtopology) as usize;
    let sequences = |subtopology: usize| match &graph.subtopologies[subtopology] {
        ordered if ordered.is_ordered => 1,
        unordered => unordered.inputs.iter().map(|it| graph.repartitioner(&it.topic).map_or(1, tasks)).sum(),
    };
    let fits = output.subtopologies.iter().map(|it| tasks(*it) * sequences(*it)).sum::<usize>() <= WRITERS_MAX;
    let per_task = |subtopology: usize| if fits { sequences(subtopology) } else { 1 };
    let writers = |subtopology: &usize| tasks(*subtopology) * per_task(*subtopology);
    let count: usize = output.subtopologies.iter().map(writers).sum();
    let before: usize = output.subtopologies.range(..id.subtopology).map(writers).sum();
    let first = before + id.partition as usize * per_task(id.subtopology);
    let header = |number| format!("{}/{topic}/{number}/{count}", graph.app).into();
    (first..first + per_task(id.subtopology)).map(header).collect()
}

/// How far a reader has come in one slot.
#[derive(Clone, Copy, Default)]
pub(super) struct SlotProgress {
    /// How far its first unprocessed record may lie beyond the committed offset.
    pub(super) distance: i64,
    /// Its time is that of the task's watermark. A lesser time has no effect on later records, so it is not kept.
    pub(super) is_at_watermark: bool,
}

impl SlotProgress {
    fn parse(text: &str) -> Self {
        let distance = i64::from_str_radix(text.trim_end_matches('*'), 16).unwrap_or(0);
        Self { distance, is_at_watermark: text.ends_with('*') }
    }

    fn text(self) -> String {
        format!("{:x}{}", self.distance, if self.is_at_watermark { "*" } else { "" })
    }
}

/// The writers of one partition that have slots.
#[derive(Default)]
pub(super) struct Writers(Vec<Application>);

struct Application {
    name: Str,
    /// By the writer's number.
    slots: Vec<usize>,
}

impl Writers {
    /// Reads what [`Writers::word`] has written. Also returns the progress of each slot.
    pub(super) fn parse(metadata: OffsetMetadata<'_>) -> (Self, Vec<SlotProgress>) {
        let mut parts = metadata.get("writers").unwrap_or_default().split(';');
        let mut progress = vec![SlotProgress::parse(parts.next().unwrap_or_default())];
        let mut writers = Self::default();
        for (name, slots) in parts.filter_map(|part| part.split_once(':')) {
            let first = progress.len();
            progress.extend(slots.split(',').map(SlotProgress::parse));
            writers.0.push(Application { name: name.into(), slots: (first..progress.len()).collect() });
        }
        (writers, progress)
    }

    /// As in `writers=1f;orders:0*,1f,3`: first [`PRODUCERS`], and then the slots of each application.
    pub(super) fn word(&self, progress: impl Fn(usize) -> SlotProgress) -> String {
        let mut word = format!(" writers={}", progress(PRODUCERS).text());
        for Application { name, slots } in &self.0 {
            let slots = Vec::from_iter(slots.iter().map(|slot| progress(*slot).text()));
            word += &format!(";{name}:{}", slots.join(","));
        }
        word
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The number of slots, with [`PRODUCERS`].
    pub(super) fn slots(&self) -> usize {
        1 + self.0.iter().map(|app| app.slots.len()).sum::<usize>()
    }

    /// The name of each application, with the number of its writers.
    pub(super) fn applications(&self) -> impl Iterator<Item = (&Str, usize)> {
        self.0.iter().map(|app| (&app.name, app.slots.len()))
    }

    pub(super) fn application_of(&self, slot: usize) -> Option<&Str> {
        self.0.iter().find(|app| app.slots.binary_search(&slot).is_ok()).map(|app| &app.name)
    }

    pub(super) fn slot_of(&self, writer: Writer<'_>) -> usize {
        let app = self.0.iter().find(|app| app.name == writer.app);
        app.and_then(|app| app.slots.get(writer.number)).copied().unwrap_or(PRODUCERS)
    }

    /// Gives slots to the first `count` writers of an application, as far as the limits allow.
    pub(super) fn add(&mut self, name: &str, count: usize) {
        let free = self.slots()..WRITERS_MAX + 1;
        if let Some(app) = self.0.iter_mut().find(|app| app.name == name) {
            app.slots.extend(free.take(count.saturating_sub(app.slots.len())));
            return;
        }
        let name_bytes: usize = self.0.iter().map(|app| app.name.len() + 2).sum();
        let is_valid = !name.is_empty() && name.chars().all(is_topic_name_character);
        if is_valid && !free.is_empty() && name_bytes + name.len() <= NAME_BYTES_MAX {
            self.0.push(Application { name: name.into(), slots: free.take(count).collect() });
        }
    }
}

#[cfg(test)]
mod tests {
    use kauri_client::CommittedOffset;

    use super::*;

    #[test]
    fn a_writer_keeps_its_offset_when_its_application_grows_beside_another() {
        let mut writers = Writers::default();
        writers.add("a", 2);
        writers.add("b", 1);
        writers.add("a", 3);
        let word = writers.word(|slot| SlotProgress { distance: 16 * slot as i64, is_at_watermark: slot == 3 });
        assert_eq!(word, " writers=0;a:10,20,40;b:30*");
        let (read, progress) = Writers::parse(OffsetMetadata::of(Some(&CommittedOffset::new(0, &word))));
        assert_eq!(progress[read.slot_of(Writer { app: "a", number: 2, count: 3 })].distance, 0x40);
        assert!(progress[read.slot_of(Writer { app: "b", number: 0, count: 1 })].is_at_watermark);
    }

    #[test]
    fn no_header_makes_the_metadata_too_long_or_malformed() {
        let mut writers = Writers::default();
        writers.add("a b=c;d:", 1);
        assert!(writers.is_empty());
        for number in 0..1000 {
            writers.add(&number.to_string(), 1);
        }
        writers.add("0", usize::MAX);
        let word = writers.word(|_| SlotProgress { distance: u32::MAX.into(), is_at_watermark: true });
        assert!(word.len() < 3000, "{} bytes", word.len());
        assert_eq!(writers.slot_of(Writer { app: "0", number: 999, count: usize::MAX }), PRODUCERS);
    }
}
