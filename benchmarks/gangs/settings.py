"""Settings shared by all systems."""

BATCH, LEARNING_RATE, CLIP_NORM = 12, 0.001, 1.0
LOCAL_STEPS, ANSWERS, PROCESSES = 10, 4, 2
