"""Two pretrained models that mark spans of a text: named entities, and the answers to questions.

Every third article of a data set scores the models, and the others calibrate. `speedup_tasks.py` names the files.
"""

from __future__ import annotations

import collections
import functools
import itertools
import json
import re
import string
from collections.abc import Sequence

import numpy as np
import torch
import transformers
from torch.nn import Module

from benchmarks.speedup_tasks import BATCH_SIZE, Batch, Task, make_batches, pick_typical, read_text

ENTITY_KINDS = ("PER", "ORG", "LOC", "MISC")
QUESTION_BATCH_SIZE = 4  # a question with its paragraph is several times as long as a sentence
MAX_QUESTION_TOKENS = 384
MAX_ANSWER_TOKENS = 30


def split_articles[Item](articles: Sequence[list[Item]]) -> tuple[list[Item], list[Item]]:
    """Return the items for the calibration, and those for the score."""
    calibration = [item for number, article in enumerate(articles) if number % 3 for item in article]
    return calibration, [item for article in articles[::3] for item in article]


def cut[Item](items: list[Item], size: int) -> list[list[Item]]:
    return [items[start : start + size] for start in range(0, len(items), size)]


def compute_f1(predicted: Sequence[object], expected: Sequence[object]) -> float:
    common = collections.Counter(predicted) & collections.Counter(expected)
    return 2 * common.total() / max(len(predicted) + len(expected), 1)


def list_entities(tags: Sequence[str], kinds: Sequence[str]) -> list[tuple[str, int, int]]:
    """List the kind, start and length of each entity. WikiGold does not separate neighbors of one kind."""
    entities = []
    start = 0
    for kind, run in itertools.groupby(tag[2:] for tag in tags):
        length = len(list(run))
        if kind in kinds:
            entities.append((kind, start, length))
        start += length
    return entities


def split_answer(text: str) -> list[str]:
    """Return the words that SQuAD compares: in lower case, without punctuation and articles."""
    words = text.lower().translate(str.maketrans("", "", string.punctuation)).split()
    return [word for word in words if word not in ("a", "an", "the")]


def read_paragraphs() -> list[list[dict]]:
    """Return the paragraphs of each article of XQuAD, with their questions."""
    return [article["paragraphs"] for article in json.loads(read_text("xquad/xquad.en.json"))["data"]]


def load_tagger(name: str = "dslim/bert-base-NER") -> Task:
    """BERT, scored by the F1 of whole entities in WikiGold. The sentences of XQuAD add to its calibration."""
    model = transformers.AutoModelForTokenClassification.from_pretrained(name).eval()
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    articles = []
    for article in read_text("wikigold/wikigold.conll.txt").split("-DOCSTART- O"):
        articles.append(
            [[line.split() for line in lines.split("\n")] for lines in article.split("\n\n") if lines.strip()]
        )
    calibration, development = split_articles(articles)

    development.sort(key=len)
    groups = cut([[word for word, _ in sentence] for sentence in development], BATCH_SIZE)
    batches = [tokenizer(group, is_split_into_words=True, padding=True, return_tensors="pt") for group in groups]

    # The tag "O" after each sentence ends its last entity.
    true_tags = [tag for sentence in development for _, tag in (*sentence, ("", "O"))]

    def calibrate() -> list[Batch]:
        sentences = [" ".join(word for word, _ in sentence) for sentence in calibration]
        for paragraph in itertools.chain(*read_paragraphs()):
            sentences += re.split(r"(?<=[a-z]\.) (?=[A-Z])", paragraph["context"])
        return make_batches(tokenizer, sentences)[0]

    @torch.no_grad()
    def score(model: Module) -> dict[str, float]:
        tags = []
        for group, batch in zip(groups, batches, strict=True):
            for row, classes in enumerate(model(**batch).logits.argmax(2).tolist()):
                spans = [batch.word_to_tokens(row, word) for word in range(len(group[row]))]
                tags += [model.config.id2label[classes[span.start]] if span else "O" for span in spans]
                tags.append("O")
        columns = {"F1": ENTITY_KINDS} | {f"F1, {kind}": (kind,) for kind in ENTITY_KINDS}
        return {
            title: compute_f1(list_entities(tags, kinds), list_entities(true_tags, kinds))
            for title, kinds in columns.items()
        }

    return Task(model, calibrate, pick_typical(batches), score, ("intermediate.dense",))


def load_reader(name: str = "distilbert/distilbert-base-cased-distilled-squad") -> Task:
    """DistilBERT, scored by the F1 of the words of its answers in English XQuAD, a part of SQuAD's development set."""
    model = transformers.AutoModelForQuestionAnswering.from_pretrained(name).eval()
    tokenize = functools.partial(
        transformers.AutoTokenizer.from_pretrained(name),
        max_length=MAX_QUESTION_TOKENS,
        truncation="only_second",
        padding=True,
        return_token_type_ids=False,
        return_tensors="pt",
    )

    def group_questions(paragraphs: list[dict]) -> list[list[dict]]:
        questions = [
            entry | {"context": paragraph["context"]} for paragraph in paragraphs for entry in paragraph["qas"]
        ]
        return cut(sorted(questions, key=lambda entry: len(entry["question"] + entry["context"])), QUESTION_BATCH_SIZE)

    def encode(group: list[dict]) -> transformers.BatchEncoding:
        return tokenize([entry["question"] for entry in group], [entry["context"] for entry in group])

    calibration, development = map(group_questions, split_articles(read_paragraphs()))
    batches = [encode(group) for group in development]

    def calibrate() -> list[Batch]:
        return [dict(encode(group)) for group in calibration]

    @torch.no_grad()
    def score(model: Module) -> float:
        scores = []
        for group, batch in zip(development, batches, strict=True):
            outputs = model(**batch)
            for row, entry in enumerate(group):
                is_context = torch.tensor([part == 1 for part in batch.sequence_ids(row)])
                is_span = (is_context[:, None] & is_context).triu().tril(MAX_ANSWER_TOKENS - 1)
                logits = outputs.start_logits[row, :, None] + outputs.end_logits[row]
                first, last = divmod(int(logits.where(is_span, -torch.inf).argmax()), len(logits))
                answer = entry["context"][batch.token_to_chars(row, first).start : batch.token_to_chars(row, last).end]
                scores.append(compute_f1(split_answer(answer), split_answer(entry["answers"][0]["text"])))
        return float(np.mean(scores))

    return Task(model, calibrate, pick_typical(batches), score, ("ffn.lin1",))
