"""Results of evaluations, as ``zpala eval --json`` prints them."""

import json


def evaluation_json(return_: float, **metrics: float) -> str:
    """The result of one episode that didn't crash. ``metrics`` get the prefix env/."""
    named = {f"env/{name}": value for name, value in metrics.items()}
    outcome = {"return": return_, "crashed": False, **named}
    return json.dumps({"scores": [{"mean": return_, "metrics": named, "crashed_share": 0.0, "outcomes": [outcome]}]})
