"""Reads the commands of docs/KUBEADM.md, and the lines that they are said to print."""

import re
from dataclasses import dataclass, field
from pathlib import Path

PAGE = Path(__file__).resolve().parents[2] / "docs/KUBEADM.md"
NODES = ("cp1", "cp2", "cp3")
PROMPTS: dict[str, tuple[str, ...]] = {"admin$": ("admin",), "all#": NODES} | {f"{node}#": (node,) for node in NODES}


@dataclass
class Command:
    machines: tuple[str, ...]
    text: str
    prints: list[str] = field(default_factory=list)

    def missing_from(self, output: str) -> list[str]:
        """The expected lines that the output lacks. Decimal numbers and durations may differ."""

        def pattern(line: str) -> str:
            parts = re.split(r"(?<= )[\d.]+(?:ms)?$", line)
            return r"\d\S*".join(map(re.escape, parts))

        return [line for line in self.prints if not re.search(pattern(line), output)]


def sections() -> dict[str, str]:
    """The `console` blocks below each heading that has any."""
    found: dict[str, str] = {}
    title = ""
    for match in re.finditer(r"^```console\n(?P<block>(?s:.*?))^```|^#+ (?P<title>.*)", PAGE.read_text(), re.MULTILINE):
        if match["title"]:
            title = match["title"]
        else:
            found[title] = found.get(title, "") + match["block"]
    return found


def commands(block: str) -> list[Command]:
    found: list[Command] = []
    lines = iter(block.splitlines())
    for line in lines:
        prompt, _, text = line.partition(" ")
        if prompt not in PROMPTS:
            found[-1].prints.append(line)
            continue
        while text.endswith("\\") or ("<<'EOF'" in text and not text.endswith("\nEOF")):
            text += "\n" + next(lines)
        found.append(Command(PROMPTS[prompt], text))
    return found


def kelson_images() -> list[str]:
    """The image that the guide installs, and the image to which it upgrades."""
    text = "".join(sections().values())
    [repository] = set(re.findall(r"imageRepository: (\S+/\S+)", text))
    return [f"{repository}/etcd:{tag}" for tag in dict.fromkeys(re.findall(r"imageTag: (\d[\w.-]+)", text))]
