"""Exchanges records with the ringlog topic `t`, using only the documented layout.

Usage: interop.py URL publish|read. The test is in interop.rs.
"""

import asyncio
import json
import sys

import nats


async def publish(jetstream):
    """Publishes to partition 1, without headers and with a repeated message id."""
    for number, headers in [(10, None), (11, {"Nats-Msg-Id": "x"}), (11, {"Nats-Msg-Id": "x"})]:
        body = json.dumps({"id": number, "key": number}).encode()
        await jetstream.publish("ringlog.t.1", body, headers=headers)


async def read(jetstream):
    """Prints the records of partition 0, and the offsets and a dead letter of the group `g`."""
    stream = await jetstream.stream_info("ringlog_t_0")
    subscription = await jetstream.subscribe("ringlog.t.0", ordered_consumer=True)
    records = []
    for _ in range(stream.state.messages):
        message = await subscription.next_msg(timeout=60)
        records.append([message.metadata.sequence.stream - 1, json.loads(message.data)])

    bucket = await jetstream.key_value("ringlog_t")
    entries = [json.loads((await bucket.get(f"g.{partition}")).value) for partition in range(2)]
    sessions = json.loads((await bucket.get("g.sessions")).value)
    dead = await jetstream.get_last_msg("ringlog_t_dead", "ringlog.t.dead.g")
    result = {
        "records": records,
        "committed": [entry["committed"] for entry in entries],
        "owners": [entry["owner"].split("/")[0] for entry in entries],
        "partitions": sessions[entries[0]["owner"]]["partitions"],
        "dead_payload": json.loads(dead.data),
        "dead_headers": dead.headers,
    }
    print(json.dumps(result))


async def main(url, command):
    client = await nats.connect(url, connect_timeout=60)
    await {"publish": publish, "read": read}[command](client.jetstream(timeout=60))
    await client.close()


asyncio.run(main(*sys.argv[1:]))
