"""Train a small model with TRL's GRPO, on a CPU. Each reward comes from a sandbox.

It needs `pip install torch trl`. After a crash, run it again in the same directory.
"""

from concurrent.futures import ThreadPoolExecutor
from functools import partial

from datasets import Dataset
from problems import PROBLEMS
from rewards import RUN, score
from transformers import AutoModelForCausalLM, AutoTokenizer
from transformers.trainer_utils import get_last_checkpoint
from trl import GRPOConfig, GRPOTrainer

from prism_client import Prism

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
ON_CPU = {"use_cpu": True, "bf16": False, "activation_checkpointing": False}
CONFIG = GRPOConfig(
    output_dir="checkpoints",
    max_steps=48,
    per_device_train_batch_size=16,
    num_generations=4,
    steps_per_generation=4,  # each round has four attempts at each of the 16 problems
    max_completion_length=12,
    learning_rate=2e-5,
    logging_steps=4,
    save_steps=12,
    save_total_limit=2,
    **ON_CPU,
)

model = AutoModelForCausalLM.from_pretrained(MODEL, dtype="float32")
tokenizer = AutoTokenizer.from_pretrained(MODEL)
# A completion ends with its first line.
line_ends = [token for token in range(len(tokenizer)) if "\n" in tokenizer.decode(token)]
model.generation_config.eos_token_id = line_ends


def reward(prompts, completions, test, answer, task, **_) -> list[float]:
    programs = map("{}{}\n{}\n".format, prompts, completions, test)
    with ThreadPoolExecutor(16) as pool:
        return list(pool.map(partial(score, prism), programs, answer, task))


with Prism() as prism:
    prism.delete_many(prism.sandboxes(labels=RUN))  # left by a trainer that has crashed
    trainer = GRPOTrainer(model, reward, CONFIG, train_dataset=Dataset.from_list(PROBLEMS))
    trainer.train(resume_from_checkpoint=get_last_checkpoint(CONFIG.output_dir))
