//! Draws a scenario from a seed.
//!
//! The generator runs the prefix on a broker while it draws it, so that each operation can make sense
//! in the state that the earlier ones have reached. It knows nothing about particular faults.

mod actors;
mod menu;
mod prefix;
mod random;
mod settings;

use self::menu::Menu;
use self::random::Random;
use crate::scenario::Scenario;
use crate::world::World;
use crate::{history, payload};

/// The library refuses about one in ten of the settings that are drawn.
const MAX_REFUSALS: u32 = 100;

pub(crate) fn generate(seed: u64) -> Scenario {
    let mut random = Random::new(seed);
    let world = new_world(&mut random);

    let mut menu = Menu::new(&world, random);
    let prefix = prefix::draw_and_run(&mut menu);
    let actors = actors::draw(&mut menu);

    let settings = world.settings.clone();
    drop(world);
    payload::require_all_dropped();

    Scenario {
        settings,
        prefix,
        actors,
    }
}

/// Draws settings until the library accepts them.
fn new_world(random: &mut Random) -> World {
    for _ in 0..MAX_REFUSALS {
        history::clear();

        if let Ok(world) = World::new(&settings::draw(random)) {
            return world;
        }
    }
    panic!("the library refuses all settings");
}
