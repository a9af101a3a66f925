"""No POST reaches shop-api twice, even during a fault. A lost one is a failed request in the ledger."""

import re
from collections import Counter
from pathlib import Path


def violations() -> list[str]:
    taken = Counter(
        payment for log in Path().glob("*/api.log") for payment in re.findall(r"payment \w{32}", log.read_text())
    )
    if not taken:
        return ["shop-api took no payment"]
    return [f"shop-api took {payment} {count} times" for payment, count in taken.items() if count > 1]
