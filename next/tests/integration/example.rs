//! The introductory example, which must compile without further type annotations.

use ringlog::{Broker, TopicConfig};

fn main() -> Result<(), ringlog::Error> {
    let broker = Broker::new();
    let names = broker.create_topic("names", TopicConfig::<String>::new())?;
    names.subscribe(|name| {
        println!("hello, {}", name.value());
        Ok(())
    })?;
    names.publish("world".into())?;
    broker.close(); // delivers what was accepted
    Ok(())
}

#[test]
fn introductory_example_runs() {
    main().unwrap();
}
