//! Admin calls that change several partitions, segments or topics.
//!
//! No transaction spans the logs of several shards. A call therefore first asks every topic whether
//! it would accept the request, and sends the request only if all would. A topic can still refuse or
//! fail afterwards, because nothing is locked in between. The error then names the changed topics.

use crate::topic_list::PagedTopicIterator;
use crate::{ControlPlane, ControlPlaneError, ControlPlaneErrorKind, Result, error};
use vela_engine::admin::{AdminRequest, AdminResponse, TopicRequest};
use vela_engine::message::CoreId;
use vela_engine::name::TopicName;

/// Maximum number of topics in each list of the error of a half-done call. More are only counted.
const NAMED_MAX: usize = 100;

/// The topics on which a request had the same outcome.
#[derive(Default)]
struct TopicsWithOutcome {
    named: Vec<TopicName>,
    count: usize,
}

impl TopicsWithOutcome {
    fn push(&mut self, name: &TopicName) {
        self.count += 1;
        if self.named.len() < NAMED_MAX {
            self.named.push(name.clone());
        }
    }

    /// Returns a sentence that lists the topics, or nothing if there are none.
    fn sentence(&self, label: &str) -> String {
        let names = Vec::from_iter(self.named.iter().map(TopicName::as_str)).join(", ");
        match self.count - self.named.len() {
            _ if self.count == 0 => String::new(),
            0 => format!(" {label}: {names}."),
            more => format!(" {label}: {names} and {more} more."),
        }
    }
}

/// One admin call's change of several topics, and a record of what it has changed so far.
pub struct MultiTopicChange<'a> {
    control: &'a ControlPlane,
    request: Box<dyn Fn(&TopicName) -> TopicRequest + Send + Sync + 'a>,
    passes_over: fn(&AdminResponse) -> bool,
    changed: TopicsWithOutcome,
    unknown: TopicsWithOutcome,
    refused: TopicsWithOutcome,
}

impl<'a> MultiTopicChange<'a> {
    /// Prepares a change that sends the same request to each topic.
    pub fn new(control: &'a ControlPlane, request: TopicRequest) -> Self {
        Self::by_topic(control, move |_| request.clone())
    }

    /// Prepares a change that has a request for each topic.
    pub fn by_topic(
        control: &'a ControlPlane,
        request: impl Fn(&TopicName) -> TopicRequest + Send + Sync + 'a,
    ) -> Self {
        Self {
            control,
            request: Box::new(request),
            passes_over: |_| false,
            changed: TopicsWithOutcome::default(),
            unknown: TopicsWithOutcome::default(),
            refused: TopicsWithOutcome::default(),
        }
    }

    /// Sets the answers which mean that a topic needs no change, rather than that it refuses.
    pub(crate) fn passing_over(mut self, answers: fn(&AdminResponse) -> bool) -> Self {
        self.passes_over = answers;
        self
    }

    /// Leaves out the topics that do not exist.
    pub fn passing_over_missing(self) -> Self {
        self.passing_over(|answer| matches!(answer, AdminResponse::NoTopic))
    }

    /// Changes all of `names`, or none if one of them refuses. Returns their answers in order.
    pub async fn run(mut self, names: &[TopicName]) -> Result<Vec<AdminResponse>> {
        if let [name] = names {
            let answer = self.control.cores.ask(name, (self.request)(name)).await?;
            return Ok(vec![self.judge(name, answer)?]);
        }
        self.check(names).await?;
        self.apply(names).await?
    }

    /// Fails if one of the topics would refuse the request, or cannot be asked. Changes nothing.
    /// Returns the answers in the order of `names`.
    pub(crate) async fn check(&self, names: &[TopicName]) -> Result<Vec<AdminResponse>> {
        let requests = self.requests(names, |it| TopicRequest::Check(Box::new(it)));
        let mut answers = Vec::from_iter(names.iter().map(|_| AdminResponse::Done));
        let store = |index, outcome: Result<AdminResponse>| {
            match (outcome, answers.get_mut(index)) {
                (Ok(answer), Some(slot)) => *slot = answer,
                // A broker of an earlier version knows no checks, so its topics decide only when
                // they get the request.
                (Err(error), _) if error.kind() != ControlPlaneErrorKind::Incompatible => {
                    return Err(unchecked(error));
                }
                _ => {}
            }
            Ok(true)
        };
        self.control.cores.ask_each(requests, store).await?;
        let answers = names.iter().zip(answers);
        answers.map(|(name, it)| self.judge(name, it)).collect()
    }

    /// Sends the request to topics that have passed the check, and returns their answers in order.
    ///
    /// # Errors
    /// The outer error means that a topic did not answer, after which no further topic is asked.
    /// The inner error is the first refusal. Both say what the call has changed.
    pub(crate) async fn apply(
        &mut self,
        names: &[TopicName],
    ) -> Result<Result<Vec<AdminResponse>>> {
        let mut outcomes = Vec::from_iter(names.iter().map(|_| None));
        let store = |index, outcome: Result<AdminResponse>| {
            let goes_on = outcome.is_ok();
            if let Some(slot) = outcomes.get_mut(index) {
                *slot = Some(outcome);
            }
            Ok(goes_on)
        };
        let requests = self.requests(names, |it| it);
        self.control.cores.ask_each(requests, store).await?;
        let (mut answers, mut unanswered, mut refusal) = (Vec::new(), None, None);
        for (name, outcome) in names.iter().zip(outcomes) {
            let (outcome, first) = match outcome {
                Some(Ok(answer)) => (self.judge(name, answer), &mut refusal),
                Some(Err(error)) => (Err(error), &mut unanswered),
                None => continue,
            };
            match outcome {
                Ok(answer) if (self.passes_over)(&answer) => answers.push(answer),
                Ok(answer) => {
                    self.changed.push(name);
                    answers.push(answer);
                }
                Err(error) => {
                    self.note_failure(name, &error);
                    first.get_or_insert(error);
                }
            }
        }
        match (unanswered, refusal) {
            (Some(error), _) => Err(self.explain(error)),
            (None, Some(error)) => Ok(Err(self.explain(error))),
            (None, None) => Ok(Ok(answers)),
        }
    }

    /// Like [`Self::check`], for the listed topics that are `wanted`.
    pub(crate) async fn check_listed(
        &self,
        topics: &PagedTopicIterator,
        wanted: impl Fn(&TopicName) -> bool,
    ) -> Result<()> {
        let mut topics = topics.fork();
        while let Some(mut names) = topics.next_parsed().await? {
            names.retain(&wanted);
            self.check(&names).await?;
        }
        Ok(())
    }

    /// Like [`Self::apply`], for the listed topics that are `wanted`. Ends with the page in which a
    /// topic fails.
    pub(crate) async fn apply_listed(
        &mut self,
        mut topics: PagedTopicIterator,
        wanted: impl Fn(&TopicName) -> bool,
    ) -> Result<()> {
        while let Some(mut names) = topics.next_parsed().await.map_err(|it| self.explain(it))? {
            names.retain(&wanted);
            self.apply(&names).await??;
        }
        Ok(())
    }

    /// Records the outcome of a part of the call that changed the topic `name` by other means.
    pub(crate) fn record(&mut self, name: &TopicName, outcome: Result<()>) -> Result<()> {
        match &outcome {
            Ok(()) => self.changed.push(name),
            Err(error) => self.note_failure(name, error),
        }
        outcome.map_err(|it| self.explain(it))
    }

    /// Adds to an error what the call has changed so far. After any change, the error is no longer
    /// a refusal, so that callers can rely on a refused call having changed nothing.
    pub(crate) fn explain(&self, error: ControlPlaneError) -> ControlPlaneError {
        if self.changed.count + self.unknown.count == 0 {
            return error;
        }
        let kind = match error.is_refusal() {
            true => ControlPlaneErrorKind::Failed,
            false => error.kind(),
        };
        kind.with(&format!(
            "{}. The call is incomplete.{}{}{} No other topic was changed.",
            error.to_string().trim_end_matches('.'),
            self.changed.sentence("Changed"),
            self.unknown.sentence("Possibly changed"),
            self.refused.sentence("Refused by"),
        ))
    }

    fn note_failure(&mut self, name: &TopicName, error: &ControlPlaneError) {
        match error.is_refusal() {
            true => self.refused.push(name),
            false => self.unknown.push(name),
        }
    }

    fn requests(
        &self,
        names: &[TopicName],
        wrap: fn(TopicRequest) -> TopicRequest,
    ) -> Vec<(CoreId, AdminRequest)> {
        let request = |name: &TopicName| {
            let (name, request) = (name.clone(), wrap((self.request)(name)));
            let core = self.control.cores.core_of(&name);
            (core, AdminRequest::Topic { name, request })
        };
        names.iter().map(request).collect()
    }

    /// Returns a topic's answer unless it is a refusal or a failure.
    fn judge(&self, name: &TopicName, answer: AdminResponse) -> Result<AdminResponse> {
        let is_success = matches!(
            answer,
            AdminResponse::Done | AdminResponse::Id { .. } | AdminResponse::NothingToExpire { .. }
        );
        if is_success || (self.passes_over)(&answer) {
            return Ok(answer);
        }
        let subscription = match (self.request)(name) {
            TopicRequest::Subscription { name, .. } => name,
            _ => String::new(),
        };
        Err(error::from_topic_answer(name, &subscription, answer))
    }
}

/// Converts the error of a check that got no answer. Unlike a change, a check has no outcome that
/// could be unknown.
fn unchecked(error: ControlPlaneError) -> ControlPlaneError {
    match error.kind() {
        ControlPlaneErrorKind::OutcomeUnknown => error::unavailable(
            "Nothing was changed, because a topic did not answer in time; see `vela why`",
        ),
        _ => error,
    }
}
