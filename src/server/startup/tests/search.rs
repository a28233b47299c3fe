//! Visits all states of a scenario, or one random sequence of them.

use std::collections::HashMap;
use std::fmt;
use std::rc::Rc;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use xxhash_rust::xxh3::Xxh3DefaultBuilder;

use super::inputs::{Site, View, first_world};
use super::properties::Violation;
use super::remedies;
use super::scenarios::Scenario;
use super::steps::{Kind, Step, Transition};
use super::world::World;

/// Far more than any scenario needs. A loop that increases a counter would never repeat a state.
const MAX_STATES: usize = 1_000_000;
const MAX_STEPS: usize = 2_000;

#[derive(Debug)]
pub struct Failure {
    pub violation: Violation,
    steps: Vec<Step>,
    messages: Vec<String>,
}

impl fmt::Display for Failure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:?} after {:?}\n{:#?}", self.violation, self.steps, self.messages)
    }
}

fn failure(violation: Violation, steps: Vec<Step>, view: &View<'_>) -> Failure {
    Failure {
        violation,
        steps,
        messages: remedies::messages(view),
    }
}

fn is_at_rest(transitions: &[Transition]) -> bool {
    transitions.iter().all(|transition| transition.kind != Kind::Due)
}

/// Checks a state, and returns its successors.
fn visit(view: &View<'_>, allows_faults: bool) -> Result<Vec<Transition>, Violation> {
    view.check_always()?;
    let transitions = view.transitions(allows_faults)?;
    if is_at_rest(&transitions) {
        view.check_at_rest()?;
        if !remedies::can_repair(view, &mut (20 * view.site.scenario.size())) {
            return Err(Violation::NoRemedyWorks);
        }
    }
    Ok(transitions)
}

struct Node {
    world: Rc<World>,
    parent: Option<(usize, Step)>,
    /// The states that lead here with a due step.
    predecessors: Vec<usize>,
}

#[derive(Default)]
struct Graph {
    nodes: Vec<Node>,
    numbers: HashMap<Rc<World>, usize, Xxh3DefaultBuilder>,
}

impl Graph {
    fn add(&mut self, world: World, parent: Option<(usize, Step)>) -> &mut Node {
        let number = *self.numbers.entry(Rc::new(world)).or_insert_with_key(|world| {
            self.nodes.push(Node {
                world: world.clone(),
                parent,
                predecessors: Vec::new(),
            });
            self.nodes.len() - 1
        });
        &mut self.nodes[number]
    }

    fn failure(&self, violation: Violation, number: usize, site: &Site<'_>) -> Failure {
        let parents = std::iter::successors(self.nodes[number].parent, |(parent, _)| self.nodes[*parent].parent);
        let mut steps: Vec<Step> = parents.map(|(_, step)| step).collect();
        steps.reverse();
        failure(violation, steps, &View::new(site, &self.nodes[number].world))
    }

    /// Returns a state from which the due steps reach none of these.
    fn find_loop(&self, mut goals: Vec<usize>) -> Option<usize> {
        let mut can_end = vec![false; self.nodes.len()];
        while let Some(number) = goals.pop() {
            if !std::mem::replace(&mut can_end[number], true) {
                goals.extend(&self.nodes[number].predecessors);
            }
        }
        can_end.iter().position(|can_end| !can_end)
    }
}

/// Returns the number of states. Each is visited once, with the fewest faults that lead to it.
pub fn explore(scenario: &Scenario, max_faults: usize) -> Result<usize, Failure> {
    let first = first_world(scenario);
    let site = Site::new(scenario, &first);
    let mut graph = Graph::default();
    graph.add(first, None);
    let mut at_rest = Vec::new();
    let mut number = 0;
    for faults in 0..=max_faults {
        let mut after_a_fault = Vec::new();
        while let Some(node) = graph.nodes.get(number) {
            if number > MAX_STATES {
                return Err(graph.failure(Violation::Loop, number, &site));
            }
            let visited = visit(&View::new(&site, &node.world), faults < max_faults);
            let transitions = visited.map_err(|violation| graph.failure(violation, number, &site))?;
            if is_at_rest(&transitions) {
                at_rest.push(number);
            }
            for Transition { step, kind, next } in transitions {
                let parent = Some((number, step));
                match kind {
                    Kind::Due => graph.add(next, parent).predecessors.push(number),
                    Kind::Optional => _ = graph.add(next, parent),
                    Kind::Fault => after_a_fault.push((next, parent)),
                }
            }
            number += 1;
        }
        for (next, parent) in after_a_fault {
            graph.add(next, parent);
        }
    }
    match graph.find_loop(at_rest) {
        Some(number) => Err(graph.failure(Violation::Loop, number, &site)),
        None => Ok(graph.nodes.len()),
    }
}

pub fn walk(scenario: &Scenario, mut faults: usize, seed: u64) -> Result<(), Failure> {
    let mut random = StdRng::seed_from_u64(!seed);
    let mut world = first_world(scenario);
    let site = Site::new(scenario, &world);
    let mut steps = Vec::new();
    while steps.len() < MAX_STEPS {
        let view = View::new(&site, &world);
        let visited = visit(&view, faults > 0 && random.random_bool(0.2));
        let mut transitions = visited.map_err(|violation| failure(violation, steps.clone(), &view))?;
        if transitions.is_empty() {
            return Ok(());
        }
        let transition = transitions.swap_remove(random.random_range(0..transitions.len()));
        faults -= usize::from(transition.kind == Kind::Fault);
        steps.push(transition.step);
        world = transition.next;
    }
    Err(failure(Violation::Loop, steps, &View::new(&site, &world)))
}
